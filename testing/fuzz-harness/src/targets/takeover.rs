//! State passed between daemons during a takeover.

use meshwork_router::takeover::fuzzing::{is_understood, words};
use meshwork_tunnel::decoders::{Ear, resume};

use crate::input::{Input, of_kind};

/// Selects the session state. Other values are the kinds of [`is_understood`].
const SESSIONS: u8 = 4;

pub(super) fn run(bytes: &[u8]) {
    let mut input = Input(bytes);
    match input.byte() % 5 {
        SESSIONS => drop(resume(input.0)),
        kind => drop(is_understood(kind, input.0)),
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let sessions = Ear::with_session().handover();
    assert!(resume(&sessions));
    assert!(words().iter().all(|(kind, word)| is_understood(*kind, word)));
    let words = words().into_iter().map(|(kind, word)| of_kind(kind, &word));
    words.chain([of_kind(SESSIONS, &sessions)]).collect()
}
