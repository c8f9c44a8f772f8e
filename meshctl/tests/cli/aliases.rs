//! The size of the help, and the released names that it hides.

use crate::plugin::Workstation;

/// Where the plugin runs a command.
enum Nodes {
    All,
    Any,
    Named,
}

/// Released and current forms.
const FORMS: &[(&str, &str, Nodes)] = &[
    ("peers", "peer list", Nodes::All),
    ("connections", "peer connections", Nodes::All),
    ("paths", "peer paths", Nodes::All),
    ("ping h2 --count 1", "peer ping h2 --count 1", Nodes::Named),
    ("map", "peer map", Nodes::Named),
    ("connect 192.0.2.1", "peer connect 192.0.2.1", Nodes::Named),
    ("forget 192.0.2.1", "peer forget 192.0.2.1", Nodes::Named),
    ("seal h2", "peer encryption force h2", Nodes::Named),
    ("unseal h2", "peer encryption auto h2", Nodes::Named),
    ("clusters", "cluster list", Nodes::All),
    ("invite --secret-file absent", "cluster invite --secret-file absent", Nodes::Any),
    ("events", "node events", Nodes::All),
    ("log debug", "node log debug", Nodes::Named),
    ("drain --cancel", "node drain --cancel", Nodes::Named),
    ("expose", "node expose", Nodes::Named),
    ("hide", "node hide", Nodes::Named),
    ("netcheck", "check underlay", Nodes::All),
    ("connectivity test --nodes h1,h2", "check connectivity --nodes h1,h2", Nodes::Any),
    ("floating", "ipam floating", Nodes::All),
    ("routes", "route list", Nodes::All),
    ("bgp", "route bgp", Nodes::All),
    ("multicast", "route multicast", Nodes::Named),
    ("services", "service list", Nodes::Named),
    ("events --watch", "node events --watch", Nodes::Named),
];

/// The exit code and standard output.
fn run(workstation: &Workstation, line: &str) -> (i32, String) {
    let output = workstation.command(line).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn the_help_has_at_most_25_entries_and_mentions_docker() {
    let (_, help) = run(&Workstation::new(), "meshctl --help");
    let groups = help.split("\n\n").filter_map(|block| block.split_once(" commands:\n"));
    let entries = Vec::from_iter(groups.flat_map(|(_, lines)| lines.lines()));
    assert!((1..=25).contains(&entries.len()), "{entries:#?}");
    assert!(entries.iter().any(|entry| entry.contains("Docker")), "{entries:#?}");
}

#[test]
fn each_released_form_parses_to_the_same_command_as_its_current_form() {
    let workstation = Workstation::new();
    let meshctl = |arguments: &str| run(&workstation, &format!("meshctl {arguments}"));
    let others = [
        ("rmpeer h2 --force", "peer remove h2 --force"),
        ("service offer web 80", "service export web 80"),
        ("service withdraw web", "service unexport web"),
        ("pools", "pool"),
        ("connectivity -o json test", "check connectivity"),
        ("connectivity --wait false test", "check connectivity"),
    ];
    for (released, current) in FORMS.iter().map(|(released, current, _)| (*released, *current)).chain(others) {
        // The usage line names the command that the parser chose.
        assert_eq!(meshctl(&format!("{released} -h")), (0, meshctl(&format!("{current} -h")).1), "{released}");
        let result = meshctl(released);
        assert_ne!(result.0, 2, "{released} is a usage error");
        assert_eq!(result, meshctl(current), "{released}");
    }
    assert_eq!(meshctl("help peers"), (0, meshctl("help peer list").1));
    assert_eq!(meshctl("connectivity").0, 2);
}

#[test]
fn the_plugin_sends_the_released_form_to_the_same_nodes() {
    let workstation = Workstation::new();
    workstation.stub_kubectl();
    // The stub must not be written through the link to the real binary.
    std::fs::remove_file(workstation.path("bin/meshctl")).unwrap();
    workstation.stub("meshctl", r#"echo "\"$*\"""#);
    let plugin = |arguments: &str| run(&workstation, &format!("kubectl-meshwork {arguments} -o json"));
    for (released, current, nodes) in FORMS {
        let sent = format!("\"{released} -o json\"");
        let on_one = (0, format!("{sent}\n"));
        let expected = match nodes {
            Nodes::All => (1, format!("{{\n  \"n1\": {sent},\n  \"n3\": null\n}}\n")),
            Nodes::Any => on_one.clone(),
            Nodes::Named => (2, String::new()),
        };
        for form in [released, current] {
            assert_eq!(plugin(form), expected, "{form}");
            assert_eq!(plugin(&format!("{form} --node n1")), on_one, "{form}");
        }
    }
    for line in ["rmpeer h2", "peer remove list", "peer --wait remove h2", "node --timeout 5 drain"] {
        assert_eq!(plugin(line).0, 2, "{line}");
    }
}
