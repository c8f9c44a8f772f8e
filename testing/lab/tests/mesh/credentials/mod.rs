//! Join tokens, secret rotation and node revocation.

mod tokens;
