//! The daemon's part of network policy: it holds new pods until the controller has installed their rules, and supplies
//! pods and labels from other nodes.
//!
//! A controller registers by reporting the links that have rules. The registration survives restarts, so new pods stay
//! blocked while the controller is down.

pub(crate) mod client;
pub(crate) mod labels;
pub(crate) mod mesh_pods;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use meshwork_api::policy::PolicyWait;
use tokio::sync::watch;
use tokio::time::timeout;

/// Far more than a controller needs, and well below kubelet's timeout.
const RULES_DEADLINE: Duration = Duration::from_secs(10);

/// A pod's rules were not installed in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the pod's network policy rules were not installed within {} s", .0.as_secs())]
pub struct NoRules(Duration);

/// Holds new pods until their rules are installed.
#[derive(Clone)]
pub struct PolicyGate {
    /// `--policy-wait`
    asked: Option<PolicyWait>,
    timeout: Duration,
    known: Arc<watch::Sender<Known>>,
}

#[derive(Debug, Default)]
struct Known {
    /// A controller is registered, though it may be down.
    registered: bool,
    /// Links whose rules are installed.
    links: BTreeSet<String>,
}

impl PolicyGate {
    /// `registered` is the stored registration.
    #[must_use]
    pub fn new(asked: Option<PolicyWait>, registered: bool) -> Self {
        let known = Arc::new(watch::Sender::new(Known { registered, links: BTreeSet::new() }));
        Self { asked, timeout: RULES_DEADLINE, known }
    }

    /// How pods are treated until their rules are installed.
    #[must_use]
    pub fn wait(&self) -> PolicyWait {
        let by_default = if self.is_registered() { PolicyWait::Closed } else { PolicyWait::None };
        self.asked.unwrap_or(by_default)
    }

    /// Whether there is a controller.
    #[must_use]
    pub fn is_registered(&self) -> bool {
        self.known.borrow().registered
    }

    /// Whether there is a controller, or `--policy-wait closed` requires one.
    pub(crate) fn expects_controller(&self) -> bool {
        self.is_registered() || self.wait() == PolicyWait::Closed
    }

    /// Resolves once there is a controller.
    pub(crate) async fn registered(&self) {
        // Cannot fail, because this gate owns the sender.
        let _ = self.known.subscribe().wait_for(|known| known.registered).await;
    }

    /// Whether `meshd` should block pods when the policy table is lost. The Helm chart disables policy with
    /// `--policy-wait none` and leaves the registration in place.
    pub(crate) fn needs_interlock(&self) -> bool {
        self.is_registered() && self.wait() != PolicyWait::None
    }

    /// Sets the links that have rules, or unregisters the controller.
    pub fn register(&self, registered: bool, links: impl IntoIterator<Item = String>) {
        self.known.send_replace(Known { registered, links: links.into_iter().collect() });
    }

    /// Forgets a link, so that a new pod with the same link name waits for its own rules.
    pub fn forget(&self, link: &str) {
        self.known.send_if_modified(|known| known.links.remove(link));
    }

    /// Waits until a link's rules are installed, if that is required.
    ///
    /// # Errors
    /// On a timeout, if the policy is to fail closed.
    pub async fn before_first_packet(&self, link: &str) -> Result<(), NoRules> {
        let wait = self.wait();
        if wait == PolicyWait::None {
            return Ok(());
        }
        let mut known = self.known.subscribe();
        let installed = timeout(self.timeout, known.wait_for(|known| known.links.contains(link))).await;
        if installed.is_err() && wait == PolicyWait::Closed { Err(NoRules(self.timeout)) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hasty(asked: Option<PolicyWait>, registered: bool) -> PolicyGate {
        PolicyGate { timeout: Duration::from_millis(20), ..PolicyGate::new(asked, registered) }
    }

    fn install_rules(gate: &PolicyGate, links: &[&str]) {
        gate.register(true, links.iter().map(ToString::to_string));
    }

    #[tokio::test]
    async fn pods_wait_for_rules_once_there_is_a_controller() {
        let gate = hasty(None, false);
        assert!(gate.before_first_packet("mw1").await.is_ok(), "there is none");
        install_rules(&gate, &["mw1"]);
        assert!(gate.before_first_packet("mw1").await.is_ok());
        assert!(gate.before_first_packet("mw2").await.is_err());
        let waiting = PolicyGate { timeout: RULES_DEADLINE, ..gate.clone() };
        let waiting = tokio::spawn(async move { waiting.before_first_packet("mw2").await.is_ok() });
        tokio::task::yield_now().await;
        install_rules(&gate, &["mw1", "mw2"]);
        assert!(waiting.await.expect("it ends"));
        gate.forget("mw1");
        assert!(gate.before_first_packet("mw1").await.is_err(), "the next one waits for its own");
    }

    #[tokio::test]
    async fn the_configured_mode_takes_precedence() {
        assert!(hasty(Some(PolicyWait::None), true).before_first_packet("mw1").await.is_ok());
        assert!(hasty(Some(PolicyWait::Open), false).before_first_packet("mw1").await.is_ok());
        assert!(hasty(Some(PolicyWait::Closed), false).before_first_packet("mw1").await.is_err());
    }
}
