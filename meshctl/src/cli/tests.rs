use clap::CommandFactory as _;

use super::*;

fn parse(line: &str) -> Result<Cli, clap::Error> {
    let arguments = aliases::to_current(Vec::from_iter(line.split(' ').skip(1).map(str::to_owned)));
    Cli::try_parse_from(std::iter::once("meshctl".to_owned()).chain(arguments))
}

#[test]
fn the_definition_is_sound() {
    Cli::command().debug_assert();
}

#[test]
fn global_flags_work_before_and_after_the_subcommand() {
    for line in ["meshctl --socket /s -o json status", "meshctl status --socket /s -o json"] {
        let cli = parse(line).unwrap();
        assert_eq!((cli.global.socket.to_str(), cli.global.output), (Some("/s"), Format::Json));
    }
    assert_eq!(parse("meshctl status").unwrap().global.timeout(), Duration::from_secs(15));
    assert_eq!(parse("meshctl status --wait").unwrap().global.timeout(), Duration::from_secs(60));
    assert_eq!(parse("meshctl status --wait --timeout 5").unwrap().global.timeout(), Duration::from_secs(5));
    assert_eq!(parse("meshctl status --timeout 2m").unwrap().global.timeout(), Duration::from_secs(120));
}

#[test]
fn events_accept_the_flags_of_kubectl_and_journalctl() {
    for flag in ["--watch", "-w", "--follow", "-f"] {
        assert!(matches!(
            parse(&format!("meshctl node events {flag}")).unwrap().command,
            Command::Node { command: NodeCommand::Events { watch: true } }
        ));
    }
}

#[test]
fn attach_takes_an_identity() {
    let line = "meshctl attach /n --ip 10.32.0.9 --namespace shop --pod web --label a=b --label c=";
    let Command::Attach(attach) = parse(line).unwrap().command else { panic!("expected attach") };
    assert_eq!((attach.interface, attach.pod.as_deref()), (None, Some("web")));
    let expected = [("a".to_owned(), "b".to_owned()), ("c".to_owned(), String::new())];
    assert_eq!(attach.labels, expected);
    let Command::Attach(attach) = parse("meshctl attach /n --label a=b,c=").unwrap().command else {
        panic!("expected attach")
    };
    assert_eq!(attach.labels, expected);
}

#[test]
fn attach_ignores_prefix_lengths() {
    let line = "meshctl attach /n --ip 10.40.0.7/24 --floating-ip 10.40.0.8/24,10.40.0.9";
    let Command::Attach(attach) = parse(line).unwrap().command else { panic!("expected attach") };
    let addresses: Vec<String> = attach.ip.iter().chain(&attach.floating).map(ToString::to_string).collect();
    assert_eq!(addresses, ["10.40.0.7", "10.40.0.8", "10.40.0.9"]);
}

#[test]
fn wrong_usage_is_exit_code_2() {
    for line in [
        "meshctl",
        "meshctl nothing",
        "meshctl attach",
        "meshctl attach /n --label a",
        "meshctl attach /n --label =b",
        "meshctl attach /n --label a=b,c",
        "meshctl attach /n --label a=b;c=d",
        "meshctl attach /n --label a==b",
        "meshctl attach /n --label a/b/c=d",
        "meshctl attach /n --namespace Shop",
        "meshctl attach /n --namespace a.b",
        "meshctl attach /n --pod shop/db",
        "meshctl attach /n --interface a/b",
        "meshctl attach /n --ip x",
        "meshctl attach /n --claim",
        "meshctl token create --ttl 10M",
        "meshctl pool create y 10.42.0.0",
        "meshctl status -o xml",
        "meshctl status --timeout 0",
        "meshctl dns add web",
        "meshctl dns remove",
        "meshctl dns lookup",
        "meshctl peer",
        "meshctl peer remove",
        "meshctl rmpeer",
        "meshctl status nothing",
        "meshctl peer encryption force",
        "meshctl service offer web",
        "meshctl service offer web 80/icmp",
    ] {
        assert_eq!(parse(line).unwrap_err().exit_code(), 2, "{line}");
    }
}
