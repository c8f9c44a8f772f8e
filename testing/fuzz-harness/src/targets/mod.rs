//! All targets.

mod api;
mod cni;
mod connectivity;
mod credentials;
mod docker;
mod ec2;
mod firewall;
mod floating;
mod gossip;
mod groups;
mod kernel;
mod keys;
mod links;
mod manifests;
mod migration;
mod names;
mod native;
mod records;
mod ring;
mod rows;
mod services;
mod settings;
mod state;
mod subnet_routes;
mod takeover;
mod tcp_fallback;
mod trust;
mod tunnel;

use crate::target::{Bound, Target};

/// Maximum memory per byte of JSON: a seven-byte object with one key allocates a B-tree node.
const JSON: u64 = 600;

/// Maximum memory per byte of a decoded frame, including vector growth.
const FRAME: u64 = 200;

/// With debug assertions, redb twice allocates the size implied by a corrupt page number before checking the file
/// length. The memory is never touched. Release builds verify checksums first.
const DATABASE_KB: u64 = 9 << 20;

/// One message may trigger growth of the 32,768-entry DNS cache.
const DNS_CACHE_KB: u64 = 8 << 10;

/// YAML aliases may expand to 32 MiB, and a document with errors is parsed again to find their lines.
const ALIASES_KB: u64 = 128 << 10;

/// References to variables may expand to 64 KiB per container, and each option of a few bytes becomes a row of the plan.
const OPTIONS_KB: u64 = 32 << 10;

const fn bound(fixed_kb: u64, per_byte: u64, longest: usize, dearness: u64) -> Bound {
    Bound { fixed: fixed_kb << 10, per_byte, longest, dearness }
}

/// One target per source of untrusted input.
pub const TARGETS: &[Target] = &[
    Target { name: "records", run: records::run, seeds: records::seeds, bound: bound(16, FRAME, 20_000, 1) },
    Target { name: "frames", run: gossip::frame, seeds: gossip::frame_seeds, bound: bound(64, FRAME, 70_000, 1) },
    Target {
        name: "extension",
        run: meshwork_gossip::decoders::extension,
        seeds: meshwork_gossip::decoders::extension_seeds,
        bound: bound(2048, 16 << 20, 70_000, 20),
    },
    Target { name: "gossip", run: gossip::receive, seeds: gossip::seeds, bound: bound(2048, FRAME, 70_000, 20) },
    Target { name: "firewall", run: firewall::run, seeds: firewall::seeds, bound: bound(64, JSON, 4000, 4) },
    Target { name: "floating", run: floating::run, seeds: floating::seeds, bound: bound(64, JSON, 4000, 1) },
    Target {
        name: "bgp",
        run: meshwork_bgp::fuzzing::receive,
        seeds: meshwork_bgp::fuzzing::seeds,
        bound: bound(256, 64, 9000, 2),
    },
    Target {
        name: "bgp_peer",
        run: meshwork_router::config::check_bgp_peer,
        seeds: settings::bgp_peer_seeds,
        bound: bound(64, 64, 9000, 1),
    },
    Target { name: "native", run: native::run, seeds: native::seeds, bound: bound(64, JSON, 4000, 1) },
    Target { name: "keys", run: keys::run, seeds: keys::seeds, bound: bound(16, 16, 200, 1) },
    Target { name: "credentials", run: credentials::run, seeds: credentials::seeds, bound: bound(256, FRAME, 4200, 4) },
    Target {
        name: "trust_documents",
        run: trust::documents,
        seeds: trust::document_seeds,
        bound: bound(256, JSON, 8000, 20),
    },
    Target { name: "trust_file", run: trust::file, seeds: trust::file_seeds, bound: bound(256, JSON, 8000, 10) },
    Target {
        name: "trust_replication",
        run: trust::replication,
        seeds: trust::replication_seeds,
        bound: bound(256, JSON, 8000, 10),
    },
    Target { name: "trust_join", run: trust::join, seeds: trust::join_seeds, bound: bound(256, JSON, 8000, 10) },
    Target {
        name: "admission",
        run: links::admission,
        seeds: links::admission_seeds,
        bound: bound(64, FRAME, 1100, 4),
    },
    Target { name: "control", run: links::control, seeds: links::control_seeds, bound: bound(64, FRAME, 1400, 2) },
    Target {
        name: "subnet_routes",
        run: subnet_routes::run,
        seeds: subnet_routes::seeds,
        bound: bound(256, 2000, 1400, 40),
    },
    Target {
        name: "pools",
        run: meshwork_router::parse_pool_input,
        seeds: meshwork_router::pool_input_seeds,
        bound: bound(256, FRAME, 4000, 4),
    },
    Target { name: "tcp_fallback", run: tcp_fallback::run, seeds: tcp_fallback::seeds, bound: bound(64, 64, 9000, 1) },
    Target {
        name: "datagrams",
        run: tunnel::datagrams,
        seeds: tunnel::datagram_seeds,
        bound: bound(512, FRAME, 8000, 40),
    },
    Target { name: "packets", run: tunnel::packets, seeds: tunnel::packet_seeds, bound: bound(64, FRAME, 66_000, 1) },
    Target { name: "probes", run: tunnel::probes, seeds: tunnel::probe_seeds, bound: bound(16, 8, 1600, 1) },
    Target { name: "groups", run: groups::run, seeds: groups::seeds, bound: bound(256, FRAME, 8000, 2) },
    Target { name: "test_packets", run: connectivity::run, seeds: connectivity::seeds, bound: bound(64, 200, 1600, 2) },
    Target { name: "ring", run: ring::run, seeds: ring::seeds, bound: bound(2048, FRAME, 8000, 20) },
    Target { name: "rows", run: rows::run, seeds: rows::seeds, bound: bound(2048, FRAME, 8000, 20) },
    Target { name: "database", run: state::run, seeds: state::seeds, bound: bound(DATABASE_KB, FRAME, 4000, 1000) },
    Target { name: "secret_file", run: state::secret, seeds: state::secret_seeds, bound: bound(64, 16, 100, 20) },
    Target { name: "sign", run: state::sign, seeds: state::sign_seeds, bound: bound(16, 16, 200, 1) },
    Target { name: "takeover", run: takeover::run, seeds: takeover::seeds, bound: bound(2048, FRAME, 12_000, 20) },
    Target {
        name: "manifests",
        run: manifests::text,
        seeds: manifests::text_seeds,
        bound: bound(ALIASES_KB, JSON, 8000, 20),
    },
    Target { name: "policies", run: manifests::edits, seeds: manifests::edit_seeds, bound: bound(2048, JSON, 25, 80) },
    Target { name: "cni", run: cni::run, seeds: cni::seeds, bound: bound(256, JSON, 8000, 4) },
    Target { name: "container_resolver", run: docker::run, seeds: docker::seeds, bound: bound(64, FRAME, 4000, 2) },
    Target { name: "ec2", run: ec2::run, seeds: ec2::seeds, bound: bound(64, FRAME, 8000, 2) },
    Target {
        name: "migration_options",
        run: migration::options,
        seeds: migration::option_seeds,
        bound: bound(OPTIONS_KB, JSON, 4000, 10),
    },
    Target {
        name: "migration_rules",
        run: migration::rules,
        seeds: migration::rule_seeds,
        bound: bound(64, FRAME, 4000, 2),
    },
    Target { name: "requests", run: api::requests, seeds: api::request_seeds, bound: bound(4096, JSON, 8000, 2) },
    Target { name: "answers", run: api::answers, seeds: api::answer_seeds, bound: bound(64, JSON, 8000, 2) },
    Target { name: "settings", run: settings::run, seeds: settings::seeds, bound: bound(4096, JSON, 4000, 8) },
    Target {
        name: "questions",
        run: names::questions,
        seeds: names::question_seeds,
        bound: bound(DNS_CACHE_KB, 64, 4000, 2),
    },
    Target { name: "dns_answers", run: names::answers, seeds: names::answer_seeds, bound: bound(64, 64, 8000, 1) },
    Target { name: "services", run: services::run, seeds: services::seeds, bound: bound(1024, 1 << 20, 4000, 40) },
    Target {
        name: "host_firewall",
        run: kernel::host_firewall,
        seeds: kernel::host_firewall_seeds,
        bound: bound(64, FRAME, 4000, 2),
    },
    Target {
        name: "conntrack",
        run: kernel::conntrack,
        seeds: kernel::conntrack_seeds,
        bound: bound(64, FRAME, 4000, 1),
    },
    Target { name: "netlink", run: kernel::netlink, seeds: kernel::netlink_seeds, bound: bound(64, FRAME, 8000, 1) },
    Target { name: "trace", run: kernel::trace, seeds: kernel::trace_seeds, bound: bound(64, FRAME, 4000, 1) },
    Target { name: "counters", run: kernel::counters, seeds: kernel::counter_seeds, bound: bound(64, JSON, 4000, 1) },
];
