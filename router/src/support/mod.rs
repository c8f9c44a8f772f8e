//! Utilities that depend on no other module of the daemon.

pub(crate) mod external_key;
pub(crate) mod listener;
pub(crate) mod random;
pub(crate) mod runtime_files;
pub(crate) mod saved_file;
pub(crate) mod throttle;
pub(crate) mod timers;
