//! Computes ServiceExport conditions for the Multi-Cluster Services API (v1beta1 and v1alpha1). Sans-I/O.

use kube::api::DynamicObject;
use meshwork_wire::service::ServicePort;
use serde_json::{Value, json};

use super::exports::{Export, ServiceInfo};
use super::imports::Imported;

/// One condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Condition {
    kind: String,
    holds: bool,
    reason: String,
    message: String,
    /// The last transition time.
    since: String,
}

impl Condition {
    fn new(kind: &str, holds: bool, reason: &str, message: impl Into<String>) -> Self {
        Self { kind: kind.into(), holds, reason: reason.into(), message: message.into(), since: String::new() }
    }

    /// Reads an object's conditions.
    pub(super) fn all_of(object: &DynamicObject) -> Vec<Self> {
        let conditions = object.data["status"]["conditions"].as_array();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let read = |one: &Value| Self {
            kind: text(&one["type"]),
            holds: one["status"] == "True",
            reason: text(&one["reason"]),
            message: text(&one["message"]),
            since: text(&one["lastTransitionTime"]),
        };
        conditions.into_iter().flatten().map(read).collect()
    }

    fn is_equivalent(&self, other: &Self) -> bool {
        (&self.kind, self.holds, &self.reason, &self.message)
            == (&other.kind, other.holds, &other.reason, &other.message)
    }
}

/// The desired conditions, given the local Service and the mesh's view of it.
pub(super) fn of(export: &Export, service: Option<&ServiceInfo>, shared: Option<&Imported>) -> Vec<Condition> {
    let valid = |holds, reason, message: &str| Condition::new("Valid", holds, reason, message);
    match service {
        None => vec![valid(false, "NoService", "No Service with this name exists in the namespace")],
        Some(service) if service.is_alias => {
            vec![valid(false, "InvalidServiceType", "A Service of type ExternalName cannot be exported")]
        }
        Some(service) => {
            let note =
                export.metadata_error.as_ref().map(|error| format!("No labels or annotations are exported: {error}"));
            vec![valid(true, "Valid", &note.unwrap_or_default()), ready(shared), conflict(export, service, shared)]
        }
    }
}

fn ready(shared: Option<&Imported>) -> Condition {
    match shared {
        Some(_) => Condition::new("Ready", true, "Exported", ""),
        None => Condition::new("Ready", false, "Pending", "Waiting for the Service to be published to the mesh"),
    }
}

fn conflict(export: &Export, service: &ServiceInfo, shared: Option<&Imported>) -> Condition {
    let Some(Imported { service: shared, properties }) = shared.filter(|it| !it.service.conflicts.is_empty()) else {
        return Condition::new("Conflict", false, "NoConflicts", "");
    };
    let ports =
        |port: &ServicePort| shared.ports.iter().any(|other| (&other.name, other.port) == (&port.name, port.port));
    let overridden = export.properties(service).differences(properties).next().map(|name| format!("{name}Conflict"));
    let reason = match service.is_headless == shared.headless {
        false => "TypeConflict",
        true if service.ports.len() == shared.ports.len() && service.ports.iter().all(ports) => {
            overridden.as_deref().unwrap_or("OtherClusterDiffers")
        }
        true => "PortConflict",
    };
    Condition::new("Conflict", true, reason, shared.conflicts.join("; "))
}

/// The status to write, or `None` if it is current. Unchanged conditions keep their transition time.
pub(super) fn change(present: &[Condition], mut wanted: Vec<Condition>, now: &str) -> Option<Value> {
    // Conditions written by other controllers are left alone.
    if wanted.iter().all(|one| present.iter().any(|known| known.is_equivalent(one))) {
        return None;
    }
    for one in &mut wanted {
        let before = present.iter().find(|known| known.kind == one.kind && known.holds == one.holds);
        one.since = before.map_or_else(|| now.to_owned(), |before| before.since.clone());
    }
    let written = wanted.iter().map(|one| {
        let status = if one.holds { "True" } else { "False" };
        json!({
            "type": one.kind, "status": status, "reason": one.reason, "message": one.message, "lastTransitionTime": one.since,
        })
    });
    Some(json!({ "conditions": written.collect::<Vec<_>>() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shared(headless: bool, port: u16, conflicts: &[&str]) -> Imported {
        let service = serde_json::from_value(json!({
            "namespace": "shop", "name": "web", "headless": headless, "addresses": [], "clusters": ["a", "b"], "endpoints": [],
            "ports": [{ "name": "", "protocol": "tcp", "port": port }], "conflicts": conflicts,
        }))
.unwrap();
        Imported { service, properties: Default::default() }
    }

    fn service() -> ServiceInfo {
        let ports = vec![ServicePort { name: String::new(), protocol: 6, port: 80 }];
        ServiceInfo {
            since_s: 1,
            is_marked: false,
            is_alias: false,
            is_headless: false,
            ports,
            properties: Default::default(),
        }
    }

    fn reasons(service: Option<&ServiceInfo>, shared: Option<&Imported>) -> Vec<String> {
        of(&Export::default(), service, shared).into_iter().map(|one| one.reason).collect()
    }

    #[test]
    fn an_export_gets_valid_and_conflict_conditions() {
        assert_eq!(reasons(None, None), ["NoService"]);
        assert_eq!(reasons(Some(&ServiceInfo { is_alias: true, ..service() }), None), ["InvalidServiceType"]);
        assert_eq!(reasons(Some(&service()), None), ["Valid", "Pending", "NoConflicts"]);
        assert_eq!(reasons(Some(&service()), Some(&shared(false, 80, &[]))), ["Valid", "Exported", "NoConflicts"]);
        for (other, reason) in [
            (shared(true, 80, &["x"]), "TypeConflict"),
            (shared(false, 81, &["x"]), "PortConflict"),
            (shared(false, 80, &["x"]), "OtherClusterDiffers"),
        ] {
            assert_eq!(reasons(Some(&service()), Some(&other))[2], reason);
        }
        let mut sticky = shared(false, 80, &["x"]);
        sticky.properties.affinity_s = Some(10);
        assert_eq!(reasons(Some(&service()), Some(&sticky))[2], "SessionAffinityConflict");
    }

    #[test]
    fn only_what_is_new_is_written_and_the_rest_keeps_its_time() {
        let first = change(&[], of(&Export::default(), Some(&service()), None), "t1").unwrap();
        let object = |status: &Value| serde_json::from_value(json!({ "metadata": {}, "status": status })).unwrap();
        let present = Condition::all_of(&object(&first));
        assert_eq!(change(&present, of(&Export::default(), Some(&service()), None), "t2"), None);
        let second =
            change(&present, of(&Export::default(), Some(&service()), Some(&shared(false, 80, &[]))), "t2").unwrap();
        let times = second["conditions"].as_array().unwrap().iter().map(|one| one["lastTransitionTime"].clone());
        assert_eq!(times.collect::<Vec<_>>(), ["t1", "t2", "t1"]);
    }
}
