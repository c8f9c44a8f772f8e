//! Asks the policy controller about more connections than one request holds.

use std::time::Instant;

use meshwork_api::flows::controller::{ControllerQuery, ControllerReport, MAX_CONNECTIONS, Target};

/// Returns one report with the drops after `after`, and the decisions for a prefix of `targets`. The prefix ends at the
/// deadline or at a failed batch. Only a failure of the first request is an error.
pub(super) fn request<E>(
    after: u64,
    targets: &[Target],
    deadline: Instant,
    mut send: impl FnMut(&ControllerQuery) -> Result<ControllerReport, E>,
) -> Result<ControllerReport, E> {
    let mut batches = targets.chunks(MAX_CONNECTIONS);
    let mut report = send(&ControllerQuery { after, connections: batches.next().unwrap_or_default().to_vec() })?;
    for batch in batches.take_while(|_| Instant::now() < deadline) {
        // Later drops wait for the next refresh, which also reads the counter that includes them.
        let Ok(more) = send(&ControllerQuery { after: u64::MAX, connections: batch.to_vec() }) else { break };
        report.decisions.extend(more.decisions);
    }
    Ok(report)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// The number of decisions from a controller that fails after some requests.
    fn decided(targets: usize, budget_s: u64, mut requests: u8) -> Result<usize, ()> {
        let target =
            Target { source: [10, 32, 0, 2].into(), destination: [10, 32, 0, 3].into(), protocol: 1, port: None };
        let send = |query: &ControllerQuery| {
            requests = requests.checked_sub(1).ok_or(())?;
            let decisions = vec![[None, None]; query.connections.len().min(MAX_CONNECTIONS)];
            Ok(ControllerReport { dropped_packets: None, drops: Vec::new(), decisions })
        };
        let deadline = Instant::now() + Duration::from_secs(budget_s);
        request(0, &vec![target; targets], deadline, send).map(|report| report.decisions.len())
    }

    #[test]
    fn batches_continue_until_the_deadline_or_a_failure() {
        assert_eq!(decided(1000, 3600, 4), Ok(1000));
        assert_eq!(decided(1000, 0, 4), Ok(MAX_CONNECTIONS));
        assert_eq!(decided(1000, 3600, 2), Ok(2 * MAX_CONNECTIONS));
        assert_eq!(decided(0, 3600, 0), Err(()), "drops are requested even without connections");
    }
}
