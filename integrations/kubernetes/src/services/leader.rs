//! The leader's tasks: updating ServiceExport status and importing Services.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kube::api::{DynamicObject, Patch, PatchParams};
use kube::{Api, Client};
use meshwork_api::client::Client as Daemon;
use meshwork_api::connectivity::TEST_NAMESPACE;
use meshwork_api::model::Status;
use meshwork_api::service_proxy::ServicesReport;
use meshwork_wire::service::ServiceKey;
use serde_json::{Value, json};

use super::daemon_client::DaemonClient;
use super::exports::{Export, ServiceInfo};
use super::importer::Importer;
use super::imports::{self, Imports};
use super::{WatchCache, conditions, kind};

/// Interval between passes.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps an unresponsive API server from blocking the loop.
const API_SERVER_TIMEOUT: Duration = Duration::from_secs(10);

/// The field manager for server-side apply.
pub(super) const FIELD_MANAGER: &str = "meshwork";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Duty {
    ConditionsOnly,
    ImportAsLeader,
    ImportAlways,
}

/// Runs the tasks whenever they fall to this process. Never returns.
pub(super) async fn run(client: Client, daemon: Daemon, cache: Arc<WatchCache>, duty: Duty) {
    let imports = duty != Duty::ConditionsOnly;
    let (mut meshd, mut importer) = (DaemonClient::new(daemon), None);
    loop {
        let has_exports = cache.facts().exports.all().next().is_some();
        if has_exports || imports {
            let poll = poll(&client, &mut meshd, &cache, duty, imports.then_some(&mut importer));
            // The next pass retries after an error or timeout.
            if let Ok(Err(error)) = tokio::time::timeout(API_SERVER_TIMEOUT, poll).await {
                tracing::debug!(error, "failed to update ServiceExports or ServiceImports; retrying");
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn poll(
    client: &Client,
    meshd: &mut DaemonClient,
    cache: &WatchCache,
    duty: Duty,
    importer: Option<&mut Option<Importer>>,
) -> Result<(), String> {
    if duty != Duty::ImportAlways && !meshd.is_leader().await.map_err(|error| error.to_string())? {
        // This stops its watches.
        drop(importer.and_then(Option::take));
        return Ok(());
    }
    let asked =
        meshd.call(|daemon| Ok((daemon.get::<ServicesReport>("/v1/services")?, daemon.get::<Status>("/v1/status")?)));
    let (report, status) = asked.await.map_err(|error| error.to_string())?;
    let mut shared = imports::read(report);
    // Not a valid namespace in Kubernetes.
    shared.retain(|key, _| key.namespace != TEST_NAMESPACE);
    update_conditions(client, cache, &shared).await.map_err(|error| error.to_string())?;
    match importer.map(|running| running.get_or_insert_with(|| Importer::start(client, cache))) {
        Some(importer) => importer.reconcile(&shared, status.uptime_s).await.map_err(|error| error.to_string()),
        None => Ok(()),
    }
}

/// Updates the ServiceExport conditions that changed.
async fn update_conditions(client: &Client, cache: &WatchCache, shared: &Imports) -> kube::Result<()> {
    let now = Timestamp::now().to_string();
    let change = |(key, export, service): (&ServiceKey, &Export, Option<&ServiceInfo>)| {
        let wanted = conditions::of(export, service, shared.get(key));
        Some((key.clone(), conditions::change(&export.conditions, wanted, &now)?))
    };
    let changes: Vec<(ServiceKey, Value)> = cache.facts().exports.all().filter_map(change).collect();
    if changes.is_empty() {
        return Ok(());
    }
    let Some(kind) = kind(client, "ServiceExport").await? else { return Ok(()) };
    for (key, status) in changes {
        let exports = Api::<DynamicObject>::namespaced_with(client.clone(), &key.namespace, &kind);
        let object = json!({
            "apiVersion": kind.api_version, "kind": kind.kind, "metadata": { "name": key.name }, "status": status,
        });
        exports.patch_status(&key.name, &PatchParams::apply(FIELD_MANAGER).force(), &Patch::Apply(object)).await?;
    }
    Ok(())
}
