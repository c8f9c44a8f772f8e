//! The state that API handlers and the handlers of peers' requests share.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use axum::extract::FromRef;

use super::Services;
use super::connectivity::ConnectivityTests;
use super::errors::ApiError;
use crate::credentials::Credentials;
use crate::diagnostics::flows::Collector;
use crate::diagnostics::trace;
use crate::service_proxy::ServiceProxy;

/// [`Services`], whose fields are fixed, and the state that was added since its release.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) services: Services,
    pub(super) connectivity_tests: ConnectivityTests,
    pub(super) trace: trace::Agent,
    pub(crate) flows: Collector,
    pub(crate) service_proxy: Option<ServiceProxy>,
    /// Whether the policy controller last reported through the full socket.
    pub(super) has_unconfined_controller: Arc<AtomicBool>,
    /// `None` only under [`super::serve`].
    credentials: Option<Arc<Credentials>>,
}

impl Context {
    pub(crate) fn new(services: Services, credentials: Option<Arc<Credentials>>) -> Self {
        let trace = trace::Agent::new(services.node.clone(), services.dns.clone(), services.policy_controller.clone());
        let flows = Collector::start(services.node.clone(), &services.policy_controller);
        Self {
            services,
            connectivity_tests: ConnectivityTests::default(),
            flows,
            trace,
            service_proxy: None,
            has_unconfined_controller: Arc::default(),
            credentials,
        }
    }

    pub(super) fn credentials(&self) -> Result<&Credentials, ApiError> {
        let missing = || ApiError::not_found("unknown_noun", "this server does not manage credentials", "use meshd");
        self.credentials.as_deref().ok_or_else(missing)
    }
}

impl FromRef<Context> for Services {
    fn from_ref(context: &Context) -> Self {
        context.services.clone()
    }
}
