use std::net::IpAddr;

use super::*;

#[derive(Debug, Parser)]
struct Sample {
    #[arg(long, env = "SAMPLE_CONFIG")]
    config: Option<PathBuf>,
    #[arg(short, long, env = "SAMPLE_MTU", global = true, default_value = "1500")]
    mtu: u32,
    #[arg(long, env = "SAMPLE_PEER", value_delimiter = ',')]
    peer: Vec<IpAddr>,
    #[arg(long, env = "SAMPLE_KEY", value_delimiter = ',')]
    key: Vec<String>,
    #[arg(long, env = "SAMPLE_QUIET")]
    quiet: bool,
    #[arg(long)]
    purge: bool,
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, PartialEq, clap::Subcommand)]
enum Action {
    Run {
        #[arg(long, env = "SAMPLE_NODE")]
        node: String,
        #[arg(last = true)]
        rest: Vec<String>,
    },
}

fn load(flags: &[&str], variables: &[(&str, &str)], text: &str) -> Result<Sample, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let variables = [variables, &[("SAMPLE_CONFIG", file.path().to_str().unwrap())]].concat();
    let lookup = |name: &OsStr| variables.iter().find(|(key, _)| name == *key).map(|(_, value)| value.into());
    try_parse_from([&["sample"], flags].concat(), lookup).map_err(|error| error.to_string())
}

#[test]
fn flags_override_variables_which_override_the_file() {
    let values = |sample: Result<Sample, String>| sample.map(|sample| (sample.mtu, sample.quiet, sample.key.join("|")));
    let file = "mtu = 1\nquiet = true\nkey = ['a', 'b,c']";
    let variables = [("SAMPLE_MTU", " 2\r"), ("SAMPLE_QUIET", "False"), ("SAMPLE_KEY", "--purge")];
    assert_eq!(values(load(&[], &[], "")), Ok((1500, false, String::new())));
    assert_eq!(values(load(&[], &[], file)), Ok((1, true, "a|b,c".into())));
    assert_eq!(values(load(&[], &variables, file)), Ok((2, false, "--purge".into())));
    assert_eq!(values(load(&["-m", "3", "--quiet", "--key", "run"], &variables, file)), Ok((3, true, "run".into())));
    for empty in ["", " ", "\r"] {
        assert_eq!(values(load(&[], &variables.map(|(name, _)| (name, empty)), file)), Ok((1, true, "a|b,c".into())));
    }
}

#[test]
fn switches_take_a_boolean_that_overrides_other_sources() {
    let quiet = |flags: &[&str], other: &str| load(flags, &[("SAMPLE_QUIET", other)], "").map(|sample| sample.quiet);
    for flags in [&["--quiet=true"][..], &["--quiet=1"], &["--quiet", "Yes"], &["--quiet=false", "--quiet"]] {
        assert_eq!(quiet(flags, "false"), Ok(true), "{flags:?}");
    }
    for flags in [&["--quiet=false"][..], &["--quiet=off"], &["--quiet", "false"], &["--quiet", "--quiet=false"]] {
        assert_eq!(quiet(flags, "true"), Ok(false), "{flags:?}");
    }
    for invalid in ["--quiet=maybe", "--quiet=", "--purge="] {
        assert!(quiet(&[invalid], "").is_err(), "{invalid}");
    }
    let sample = load(&["--purge=false", "--quiet", "run", "--node", "n1"], &[], "").unwrap();
    assert!(!sample.purge && sample.quiet && sample.action.is_some());
}

#[test]
fn every_source_accepts_the_same_lists() {
    let expected: [IpAddr; 2] = ["192.0.2.1", "::1"].map(|address| address.parse().unwrap());
    for list in ["192.0.2.1,::1", "192.0.2.1, ::1", " 192.0.2.1 ,::1,", "192.0.2.1\r\n::1\r\n"] {
        for sample in [
            load(&["--peer", list], &[], ""),
            load(&[&format!("--peer={list}")], &[], ""),
            load(&[], &[("SAMPLE_PEER", list)], ""),
            load(&[], &[], &format!("\u{feff}# comment\r\npeer = {list:?}\r\n")),
        ] {
            assert_eq!(sample.unwrap().peer, expected, "{list:?}");
        }
    }
}

#[test]
fn subcommands_follow_the_same_rules() {
    let variables = [("SAMPLE_NODE", "n1\n"), ("SAMPLE_MTU", "2")];
    let sample = load(&["run", "--", "--mtu", "a, b"], &variables, "").unwrap();
    let expected = Action::Run { node: "n1".into(), rest: vec!["--mtu".into(), "a, b".into()] };
    assert_eq!((sample.mtu, sample.action), (2, Some(expected)));
    assert_eq!(load(&["run", "--mtu=3"], &variables, "").unwrap().mtu, 3);
    assert!(load(&["run"], &[("SAMPLE_NODE", "")], "").unwrap_err().contains("--node"));
}

#[test]
fn errors_name_their_source() {
    for (outcome, expected) in [
        (load(&["--peer", ""], &[], ""), "--peer"),
        (load(&["--key", "--quiet"], &[], ""), "--key"),
        (load(&[], &[("SAMPLE_MTU", "big")], ""), "variable SAMPLE_MTU: invalid value \"big\""),
        (load(&[], &[("SAMPLE_QUIET", "maybe")], ""), "SAMPLE_QUIET"),
        (load(&[], &[], "mtu = -1"), ": mtu: invalid value"),
        (load(&[], &[], "mtu = [1, 2]"), "found array"),
        (load(&[], &[], "\nmtu ="), "line 2"),
        (load(&[], &[], "purge = true"), "unknown key \"purge\""),
        (load(&[], &[], "config = 'other'"), "unknown key \"config\""),
        (load(&["--config", "/dev/zero"], &[], ""), "longer than"),
        (load(&["--help"], &[("SAMPLE_MTU", "big")], "?"), "env: SAMPLE_PEER"),
    ] {
        let message = outcome.unwrap_err();
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn durations_may_have_units() {
    let parse = seconds(1..=86_400);
    assert_eq!(["10", "10s", " 2m", "1h30m", "2000ms"].map(&parse), [10, 10, 120, 5400, 2].map(Ok));
    for invalid in ["", "0", "0s", "-1", "1500ms", "2d", "10x", "99999999999999999999h"] {
        assert!(parse(invalid).is_err(), "{invalid}");
    }
}

#[test]
fn later_errors_name_the_source_that_won() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "mtu = 1\nkey = 'a'\npeer = '::1'").unwrap();
    let path = file.path().to_str().unwrap();
    let lookup = |name: &OsStr| (name == "SAMPLE_KEY").then(|| "b".into());
    let (_, sources) = merge::<Sample>(["sample", "--config", path, "--peer", "::2"], lookup).unwrap();
    assert_eq!(sources.explain(&"--mtu: too small"), format!("configuration file {path}: mtu: too small"));
    assert_eq!(sources.explain(&"--key: too short"), "environment variable SAMPLE_KEY: too short");
    for unchanged in ["--peer: unreachable", "cannot start: disk full"] {
        assert_eq!(sources.explain(&unchanged), unchanged);
    }
}
