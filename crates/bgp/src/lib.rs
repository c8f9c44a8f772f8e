//! A BGP-4 session (RFC 4271) that announces prefixes and installs none. Sans-I/O.
