//! Runs every fuzz target on its corpus and on random mutations of it. `MESHWORK_SEED` reproduces a run, and
//! `MESHWORK_SCHEDULES=2000` runs the full number of mutations.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use meshwork_decoders::targets::TARGETS;
use meshwork_decoders::{Target, bound, corpus, mutation};
use meshwork_simulator::Random;
use meshwork_simulator::random::{schedules, seed};

/// Mutations of the cheapest targets in the full run.
const MUTATIONS: u64 = 200_000;

/// Size limits of the whole corpus and of one input, in bytes.
const MAX_CORPUS: usize = 2 << 20;
const MAX_INPUT: usize = 8 << 10;

fn replay(target: &Target) {
    let inputs = corpus::inputs(target).expect("the corpus should be readable");
    assert!(!inputs.is_empty(), "{} has no corpus; run `cargo run -p meshwork-decoders seeds`", target.name);
    bound::warm(target);
    for (name, input) in &inputs {
        check(target, name, input);
    }
    let salt = target.name.bytes().fold(0_u64, |salt, byte| salt.wrapping_mul(31).wrapping_add(byte.into()));
    let mut random = Random::new(seed() ^ salt);
    let mutations = schedules(MUTATIONS / target.bound.dearness);
    for _ in 0..mutations {
        let [one, other] = [0, 1].map(|_| &inputs[random.index(inputs.len())]);
        let input = mutation::mutated(&mut random, &one.1, &other.1, target.bound.longest);
        check(target, &format!("{}, mutated", one.0), &input);
    }
    println!("figure: {}: {} inputs and {mutations} mutations passed", target.name, inputs.len());
}

/// Runs one input and prints it on failure.
fn check(target: &Target, name: &str, input: &[u8]) {
    let held = catch_unwind(AssertUnwindSafe(|| bound::check(target, input)));
    held.unwrap_or_else(|panic| {
        let hex = data_encoding::HEXLOWER.encode(input);
        println!("{}: {name}: {hex}", target.name);
        resume_unwind(panic);
    });
}

macro_rules! targets {
    ($($name:ident),* $(,)?) => {
        const TESTED: &[&str] = &[$(stringify!($name)),*];

        $(#[test]
        fn $name() {
            replay(TARGETS.iter().find(|target| target.name == stringify!($name)).expect("a target of this name"));
        })*
    };
}

targets!(
    records,
    frames,
    extension,
    gossip,
    firewall,
    floating,
    bgp,
    bgp_peer,
    native,
    keys,
    credentials,
    trust_documents,
    trust_file,
    trust_replication,
    trust_join,
    admission,
    control,
    subnet_routes,
    pools,
    tcp_fallback,
    datagrams,
    packets,
    probes,
    groups,
    test_packets,
    ring,
    rows,
    database,
    secret_file,
    sign,
    takeover,
    manifests,
    policies,
    cni,
    container_resolver,
    ec2,
    migration_options,
    migration_rules,
    requests,
    answers,
    settings,
    questions,
    dns_answers,
    services,
    host_firewall,
    conntrack,
    netlink,
    trace,
    counters,
);

#[test]
fn every_target_is_tested_and_fuzzed() {
    let names: Vec<&str> = TARGETS.iter().map(|target| target.name).collect();
    assert_eq!(names, TESTED);
    let manifest = include_str!("../../fuzz/Cargo.toml");
    for name in names {
        assert!(manifest.contains(&format!("name = \"{name}\"\n")), "{name} is missing in testing/fuzz/Cargo.toml");
    }
}

#[test]
fn the_corpus_stays_small() {
    let all = TARGETS.iter().flat_map(|target| corpus::inputs(target).expect("a corpus"));
    let sizes: Vec<usize> = all.map(|(_, input)| input.len()).collect();
    assert!(sizes.iter().sum::<usize>() <= MAX_CORPUS && sizes.iter().all(|size| *size <= MAX_INPUT));
}
