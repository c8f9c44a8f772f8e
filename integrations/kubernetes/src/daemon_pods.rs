//! Recognises the pods of the DaemonSet `meshwork`. Their labels count only in its namespace.

use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use meshwork_kubernetes::Watch;
use serde_json::Value;

const LABELS: [(&str, &str); 2] = [("app.kubernetes.io/name", "meshwork"), ("app.kubernetes.io/component", "node")];

pub(crate) fn watch(pods: Api<Pod>) -> Watch {
    Watch::new(pods).labels(&LABELS.map(|(key, value)| format!("{key}={value}")).join(","))
}

pub(crate) fn is_one(pod: &Value, namespace: &str) -> bool {
    pod["metadata"]["namespace"] == namespace
        && LABELS.iter().all(|(key, value)| pod["metadata"]["labels"][key] == *value)
}
