//! Repeats a request that is harmless to execute twice. A request or its response is lost with the link that carries it.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

const INTERVAL: Duration = Duration::from_secs(2);

/// Starts `call` with the remaining time until one succeeds or none is pending. Earlier calls keep running, because the
/// link or the responder may only be slow.
pub(crate) async fn until_answered<T, E, F>(deadline: Instant, call: impl Fn(Duration) -> F) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let mut calls = FuturesUnordered::new();
    loop {
        let now = Instant::now();
        if calls.is_empty() || now < deadline {
            calls.push(call(deadline.saturating_duration_since(now)));
        }
        while let Ok(Some(response)) = timeout_at(now + INTERVAL, calls.next()).await {
            if response.is_ok() || calls.is_empty() {
                return response;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::pending;

    use tokio::sync::Notify;

    use super::*;

    /// The first call is either lost, or answered only after the second one has ended with `second`.
    async fn outcome(is_lost: bool, second: Result<u32, u32>) -> Result<u32, u32> {
        let (is_repeat, repeated) = (&Cell::new(false), &Notify::new());
        let call = |_| async move {
            if is_repeat.replace(true) {
                repeated.notify_one();
                return second;
            }
            if is_lost {
                pending::<()>().await;
            }
            repeated.notified().await;
            Ok(1)
        };
        until_answered(Instant::now() + Duration::from_secs(600), call).await
    }

    #[tokio::test]
    async fn a_lost_request_is_repeated_and_a_slow_one_outlasts_a_refused_repetition() {
        assert_eq!(tokio::join!(outcome(true, Ok(2)), outcome(false, Err(2))), (Ok(2), Ok(1)));
        let refused = until_answered(Instant::now(), |remaining| std::future::ready(Err::<(), _>(remaining)));
        assert_eq!(refused.await, Err(Duration::ZERO));
    }
}
