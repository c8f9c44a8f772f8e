//! The state that API handlers and the handlers of peers' requests share.

use axum::extract::FromRef;

use super::Services;
use super::connectivity::ConnectivityTests;
use crate::flows::Collector;
use crate::trace;

/// [`Services`], whose fields are fixed, and the state that was added since its release.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) services: Services,
    pub(super) connectivity_tests: ConnectivityTests,
    pub(super) trace: trace::Agent,
    pub(crate) flows: Collector,
}

impl Context {
    pub(super) fn new(services: Services) -> Self {
        let trace = trace::Agent::new(services.node.clone(), services.dns.clone(), services.policy_controller.clone());
        let flows = Collector::start(services.node.clone(), &services.policy_controller);
        Self { services, connectivity_tests: ConnectivityTests::default(), flows, trace }
    }
}

impl FromRef<Context> for Services {
    fn from_ref(context: &Context) -> Self {
        context.services.clone()
    }
}
