//! Shows other threads whether the database accepts writes.

use std::sync::{Arc, Mutex, PoisonError};

use crate::error::StateError;

/// The outcome of the latest write to a [`crate::NodeState`]. Reading it never waits for the disk.
#[derive(Debug, Clone, Default)]
pub struct WriteFailure(Arc<Mutex<Option<String>>>);

impl WriteFailure {
    /// Why the latest write failed. `None` if it succeeded.
    #[must_use]
    pub fn get(&self) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn record(&self, outcome: &Result<(), StateError>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = outcome.as_ref().err().map(ToString::to_string);
    }
}
