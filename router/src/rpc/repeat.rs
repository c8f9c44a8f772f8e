//! Repeats a request that is harmless to execute twice. A request or its response is lost with the link that carries it.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout};

const INTERVAL: Duration = Duration::from_secs(1);

/// Starts `call` with the remaining time until one of them ends. Earlier calls keep running, because a link may only be slow.
pub(crate) async fn until_answered<F: Future>(deadline: Instant, call: impl Fn(Duration) -> F) -> F::Output {
    let mut calls = FuturesUnordered::new();
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if calls.is_empty() || !remaining.is_zero() {
            calls.push(call(remaining));
        }
        if let Ok(Some(response)) = timeout(INTERVAL, calls.next()).await {
            return response;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::pending;

    use tokio::sync::Notify;

    use super::*;

    /// The number of the call whose answer is returned, if only call `answered` gets one, and only once there have been two.
    async fn winner(answered: u32) -> u32 {
        let (count, repeated) = (&Cell::new(0), &Notify::new());
        let call = |_| async move {
            let number = count.replace(count.get() + 1) + 1;
            if number == 2 {
                repeated.notify_one();
            }
            if number == answered {
                repeated.notified().await
            } else {
                pending().await
            }
            number
        };
        until_answered(Instant::now() + Duration::from_secs(600), call).await
    }

    #[tokio::test]
    async fn a_lost_request_is_repeated_and_a_slow_one_is_awaited() {
        assert_eq!(tokio::join!(winner(2), winner(1)), (2, 1));
        assert_eq!(until_answered(Instant::now(), async |remaining| remaining).await, Duration::ZERO);
    }
}
