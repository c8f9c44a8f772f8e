use super::*;

fn code(input: &str) -> Code {
    Config::parse(input.as_bytes()).unwrap_err().code
}

fn parse(input: &str) -> Config {
    Config::parse(input.as_bytes()).unwrap()
}

#[test]
fn a_minimal_configuration_gets_defaults() {
    let config = parse(r#"{"cniVersion":"1.0.0","name":"mesh","type":"mesh-cni"}"#);
    assert_eq!(config.socket, PathBuf::from(DEFAULT_SOCKET));
    assert_eq!((config.mtu(), config.masquerade(), config.mode), (None, true, Mode::Link));
    assert!(config.arguments.labels().is_empty());
}

#[test]
fn known_keys_are_read_and_unknown_keys_are_ignored() {
    let config = parse(
        r#"{"cniVersion":"0.4.0","name":"mesh","type":"mesh-cni","socket":"/s","mtu":1400,"ipMasq":false,
            "runtimeConfig":{"portMappings":[]},"capabilities":{"x":true},"dns":{"domain":"x"},"ipam":{},
            "routes":[{"dst":"192.0.2.0/24"}]}"#,
    );
    assert_eq!((config.socket.to_str(), config.mtu(), config.masquerade()), (Some("/s"), Some(1400), false));
    let routes = config.settings.routes.unwrap();
    assert_eq!(routes[0].dst, "192.0.2.0/24".parse().unwrap());
    assert_eq!(config.settings.dns.unwrap()["domain"], "x");
}

#[test]
fn null_is_treated_as_absent() {
    let config = parse(
        r#"{"cniVersion":"1.1.0","name":"mesh","type":null,"ipam":null,"args":null,"runtimeConfig":null,"mtu":null,
            "routes":null,"prevResult":null,"dns":null,"socket":null,"ipMasq":null}"#,
    );
    assert_eq!((config.mode, config.previous), (Mode::Link, None));
}

#[test]
fn delegated_ipam_reads_the_ipam_section() {
    let config = parse(
        r#"{"cniVersion":"1.0.0","name":"other","type":"bridge","mtu":"its own","ipMasq":7,"routes":{},"socket":"/top",
            "ipam":{"type":"mesh-cni","routes":[]}}"#,
    );
    assert_eq!((config.mode, config.mtu(), config.masquerade()), (Mode::Addresses, None, true));
    assert_eq!((config.settings.routes, config.socket.to_str()), (Some(vec![]), Some("/top")));
    let settings = r#"{"cniVersion":"1.0.0","name":"mesh","type":"ptp","ipam":{"type":"mesh-cni","socket":"/own"},"socket":"/top"}"#;
    assert_eq!(parse(settings).socket.to_str(), Some("/own"));
    let itself = r#"{"cniVersion":"1.0.0","name":"mesh","type":"mesh-cni","ipam":{"type":"mesh-cni"}}"#;
    assert_eq!(parse(itself).mode, Mode::Link);
}

#[test]
fn invalid_input_gets_the_specified_error_code() {
    let deep = "[".repeat(100_000);
    let wrong = [
        ("", Code::Decode),
        ("[]", Code::Decode),
        ("null", Code::Decode),
        ("{} {}", Code::Decode),
        (&deep, Code::Decode),
        (r#"{"cniVersion":"1.0.0"}"#, Code::Decode),
        (r#"{"cniVersion":"1.0.0","name":null}"#, Code::Decode),
        (r#"{"name":"mesh"}"#, Code::IncompatibleVersion),
        (r#"{"cniVersion":7,"name":"mesh"}"#, Code::IncompatibleVersion),
        (r#"{"cniVersion":null,"name":"mesh"}"#, Code::IncompatibleVersion),
        (r#"{"cniVersion":"0.3.0","name":"mesh"}"#, Code::IncompatibleVersion),
        (r#"{"cniVersion":"1.2.0","name":"mesh"}"#, Code::IncompatibleVersion),
        (r#"{"cniVersion":"1.0.0","name":""}"#, Code::InvalidConfig),
        (r#"{"cniVersion":"1.0.0","name":"a b"}"#, Code::InvalidConfig),
        (r#"{"cniVersion":"1.0.0","name":"-mesh"}"#, Code::InvalidConfig),
        (r#"{"cniVersion":"1.0.0","name":"mesh","mtu":576}"#, Code::InvalidConfig),
        (r#"{"cniVersion":"1.0.0","name":"mesh","mtu":65536}"#, Code::InvalidConfig),
        (r#"{"cniVersion":"1.0.0","name":"mesh","mtu":-1}"#, Code::Decode),
        (r#"{"cniVersion":"1.0.0","name":"mesh","mtu":"1400"}"#, Code::Decode),
        (r#"{"cniVersion":"1.0.0","name":"mesh","ipMasq":"no"}"#, Code::Decode),
        (r#"{"cniVersion":"1.0.0","name":"mesh","socket":[]}"#, Code::Decode),
        (r#"{"cniVersion":"1.0.0","name":"mesh","type":1}"#, Code::Decode),
        (r#"{"cniVersion":"1.0.0","name":"mesh","args":[]}"#, Code::Decode),
        (r#"{"cniVersion":"1.0.0","name":"mesh","runtimeConfig":[]}"#, Code::Decode),
        (r#"{"cniVersion":"1.0.0","name":"mesh","prevResult":[]}"#, Code::Decode),
        (r#"{"cniVersion":"1.0.0","name":"mesh","prevResult":"none"}"#, Code::Decode),
        (r#"{"cniVersion":"1.0.0","name":"mesh","runtimeConfig":{"ips":"10.32.0.9"}}"#, Code::Decode),
        (r#"{"cniVersion":"1.0.0","name":"mesh","routes":[{"dst":"everywhere"}]}"#, Code::Decode),
        (r#"{"cniVersion":"1.0.0","name":"mesh","routes":[{"gw":"10.0.0.1"}]}"#, Code::Decode),
        (r#"{"cniVersion":"1.0.0","name":"mesh","ipam":"host-local"}"#, Code::Decode),
        (r#"{"cniVersion":"1.0.0","name":"mesh","ipam":{"type":7}}"#, Code::Decode),
        (r#"{"cniVersion":"1.0.0","name":"mesh","ipam":{"type":"host-local"}}"#, Code::UnsupportedField),
        (
            r#"{"cniVersion":"1.0.0","name":"mesh","type":"bridge","ipam":{"type":"host-local"}}"#,
            Code::UnsupportedField,
        ),
        (r#"{"cniVersion":"1.0.0","name":"m","type":"ptp","ipam":{"type":"mesh-cni","routes":7}}"#, Code::Decode),
    ];
    for (input, expected) in wrong {
        assert_eq!(code(input), expected, "{}", input.get(..input.len().min(120)).unwrap());
    }
    println!("figure: {} wrong configurations refused with the code of the specification", wrong.len());
}

#[test]
fn a_command_requires_the_version_that_introduced_it() {
    let of = |version: &str| parse(&format!(r#"{{"cniVersion":"{version}","name":"mesh"}}"#));
    assert!(of("1.1.0").require("1.1.0", "GC").is_ok() && of("0.4.0").require("0.4.0", "CHECK").is_ok());
    for (version, since) in [("1.0.0", "1.1.0"), ("0.3.1", "0.4.0")] {
        assert_eq!(of(version).require(since, "X").unwrap_err().code, Code::IncompatibleVersion);
    }
}
