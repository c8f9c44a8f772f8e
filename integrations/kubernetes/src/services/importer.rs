//! Applies the objects from [`imports`] and deletes obsolete ones. Runs on the leader; concurrent leaders write identical objects.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use k8s_openapi::api::core::v1::Namespace;
use kube::api::{ApiResource, DeleteParams, DynamicObject, GroupVersionKind, Patch, PatchParams};
use kube::{Api, Client};
use meshwork_kubernetes::{ObjectKey, Watch, WatchEvent};
use serde_json::Value;
use tokio::task::JoinHandle;

use super::imports::{self, IMPORT, Imports, MANAGED_BY, Name, Object, SLICE};
use super::leader::FIELD_MANAGER;
use super::{WatchCache, kind};
use crate::error::has_code;

const NAMESPACE: &str = "Namespace";

/// Minimum daemon uptime before deleting objects. A new daemon has not received all Services yet.
const SETTLED_S: f64 = 30.0;

/// The watched Namespaces and managed objects.
#[derive(Default)]
struct Observed {
    namespaces: BTreeSet<String>,
    /// What this process last wrote to each managed object, if anything.
    present: BTreeMap<Name, Option<Object>>,
    /// The kinds whose initial list is complete.
    listed: BTreeSet<&'static str>,
    /// Counts the lists of ServiceImports. With each, the API may have appeared or changed its version.
    import_lists: u64,
}

impl Observed {
    fn apply(&mut self, kind: &'static str, event: WatchEvent<Value>) {
        let name = |key: ObjectKey| Name { kind, namespace: key.namespace.unwrap_or_default(), name: key.name };
        match (kind, event) {
            (NAMESPACE, WatchEvent::Put(object)) => _ = self.namespaces.insert(ObjectKey::of_json(&object).name),
            (NAMESPACE, WatchEvent::Gone(key)) => _ = self.namespaces.remove(&key.name),
            (_, WatchEvent::Put(object)) => _ = self.present.entry(name(ObjectKey::of_json(&object))).or_default(),
            (_, WatchEvent::Gone(key)) => _ = self.present.remove(&name(key)),
            (_, WatchEvent::Listed) => {
                self.listed.insert(kind);
                self.import_lists += u64::from(kind == IMPORT);
            }
        }
    }
}

/// Reconciles ServiceImports and their EndpointSlices. Dropping it stops its watches.
pub(super) struct Importer {
    client: Client,
    /// The ServiceImport resource, if served.
    kind: Option<ApiResource>,
    /// [`Observed::import_lists`] when `kind` was discovered.
    discovered_at: u64,
    observed: Arc<Mutex<Observed>>,
    watches: [JoinHandle<()>; 3],
}

impl Drop for Importer {
    fn drop(&mut self) {
        self.watches.iter().for_each(JoinHandle::abort);
    }
}

impl Importer {
    pub(super) fn start(client: &Client, cache: &WatchCache) -> Self {
        let (observed, ours) = (Arc::<Mutex<Observed>>::default(), format!("{}={}", MANAGED_BY.0, MANAGED_BY.1));
        let watches = [
            (NAMESPACE, Watch::new(Api::<Namespace>::all(client.clone()))),
            (IMPORT, cache.watch_optional(client, IMPORT).labels(&ours)),
            (SLICE, Watch::new(Api::<DynamicObject>::all_with(client.clone(), &slice())).labels(&ours)),
        ];
        let watches = watches.map(|(kind, watch)| {
            let observed = Arc::clone(&observed);
            let listener = move |event| {
                observed.lock().unwrap_or_else(PoisonError::into_inner).apply(kind, event);
                ControlFlow::Continue(())
            };
            meshwork_supervisor::spawn("import watch", watch.fields(&[]).monitored(&cache.monitor).run(listener))
        });
        Self { client: client.clone(), kind: None, discovered_at: 0, observed, watches }
    }

    fn observed(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs one pass. `uptime_s` is the daemon's uptime.
    pub(super) async fn reconcile(&mut self, shared: &Imports, uptime_s: f64) -> kube::Result<()> {
        if self.observed().listed.len() < self.watches.len() {
            return Ok(());
        }
        let lists = self.observed().import_lists;
        if self.discovered_at != lists {
            (self.kind, self.discovered_at) = (kind(&self.client, IMPORT).await?, lists);
        }
        let Some(kind) = &self.kind else { return Ok(()) };
        let here = shared.values().filter(|it| self.observed().namespaces.contains(&it.service.namespace));
        let wanted: BTreeMap<Name, Object> = here.flat_map(|one| imports::of(one, &kind.api_version)).collect();
        let mut outcome = Ok(());
        for (name, object) in &wanted {
            if self.observed().present.entry(name.clone()).or_default().as_ref() != Some(object) {
                // A namespace that is being deleted or is over its quota must not hold up the others.
                if let Err(error) = self.write(name, object).await {
                    outcome = Err(error);
                    continue;
                }
                // If the object was deleted meanwhile, the next pass writes it again.
                self.observed().present.entry(name.clone()).and_modify(|known| *known = Some(object.clone()));
            }
        }
        let gone: Vec<Name> =
            self.observed().present.keys().filter(|name| !wanted.contains_key(*name)).cloned().collect();
        for name in gone.into_iter().filter(|_| uptime_s >= SETTLED_S) {
            match self.api(&name).delete(&name.name, &DeleteParams::default()).await {
                Err(error) if !has_code(&error, 404) => return Err(error),
                _ => drop(self.observed().present.remove(&name)),
            }
        }
        outcome
    }

    async fn write(&self, name: &Name, object: &Object) -> kube::Result<()> {
        let (api, parameters) = (self.api(name), PatchParams::apply(FIELD_MANAGER).force());
        let reduced = |object| Patch::Apply(imports::without_recent_fields(object));
        match api.patch(&name.name, &parameters, &Patch::Apply(&object.body)).await {
            Err(error) if is_unknown_field(&error) => {
                api.patch(&name.name, &parameters, &reduced(&object.body)).await?
            }
            result => result?,
        };
        if let Some(status) = &object.status {
            match api.patch_status(&name.name, &parameters, &Patch::Apply(status)).await {
                Err(error) if is_unknown_field(&error) => {
                    api.patch_status(&name.name, &parameters, &reduced(status)).await?
                }
                result => result?,
            };
        }
        Ok(())
    }

    fn api(&self, name: &Name) -> Api<DynamicObject> {
        let resource = self.kind.clone().filter(|_| name.kind == IMPORT).unwrap_or_else(slice);
        Api::namespaced_with(self.client.clone(), &name.namespace, &resource)
    }
}

/// Server-side apply has no status code of its own for this error.
fn is_unknown_field(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.message.contains("field not declared in schema"))
}

fn slice() -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk("discovery.k8s.io", "v1", SLICE))
}
