//! The state that API handlers and the handlers of peers' requests share.

use axum::extract::FromRef;

use super::Services;
use super::connectivity::ConnectivityTests;

/// [`Services`], whose fields are fixed, and the state that was added since its release.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) services: Services,
    pub(super) connectivity_tests: ConnectivityTests,
}

impl Context {
    pub(super) fn new(services: Services) -> Self {
        Self { services, connectivity_tests: ConnectivityTests::default() }
    }
}

impl FromRef<Context> for Services {
    fn from_ref(context: &Context) -> Self {
        context.services.clone()
    }
}
