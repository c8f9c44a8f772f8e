//! Returns the memory of past bursts, such as the handshakes of a mass start, to the kernel.

use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// Long enough that a busy daemon rarely faults the same pages in again.
const TRIM_INTERVAL: Duration = Duration::from_secs(30);

/// Runs until the daemon stops.
pub(crate) async fn trim_periodically() {
    loop {
        sleep(TRIM_INTERVAL).await;
        // A large heap takes milliseconds. The task is cancelled only at shutdown.
        let _ = spawn_blocking(meshwork_sys::heap::trim).await;
    }
}
