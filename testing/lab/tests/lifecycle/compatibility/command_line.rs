//! Subcommands, flags, their possible values and environment variables, as the binaries report them.

use std::collections::BTreeSet;
use std::process::{Command, Output};

use meshwork_lab::Binaries;

use super::Snapshot;

/// Runs a command such as `meshctl dns add` with `-h`, so that it only parses its arguments.
fn help(command: &str) -> Output {
    let mut words = command.split(' ');
    let binary = Binaries::find().unwrap().meshd.with_file_name(words.next().unwrap());
    Command::new(binary).args(words).arg("-h").env_clear().output().unwrap()
}

/// The entries under a heading of a help text, each joined into one line.
fn entries(help: &str, is_wanted: impl Fn(&str) -> bool) -> Vec<String> {
    let (mut heading, mut entries) = ("", Vec::<String>::new());
    for line in help.lines().filter(|line| !line.trim().is_empty()) {
        match line.len() - line.trim_start().len() {
            0 => heading = line,
            _ if !is_wanted(heading) => {}
            1..=6 => entries.push(line.trim().to_owned()),
            _ => entries.last_mut().into_iter().for_each(|entry| entry.extend([" ", line.trim()])),
        }
    }
    entries
}

/// The spellings of one flag, and what is stated about it in brackets.
fn describe_flag(entry: &str) -> Vec<String> {
    let words = entry.split(' ').take_while(|word| word.starts_with('-'));
    let mut items: Vec<_> = words.map(|word| word.split([',', '[', '=']).next().unwrap().to_owned()).collect();
    let Some(flag) = items.last().cloned().filter(|flag| flag != "--help") else { return Vec::new() };
    for property in ["env", "possible values"] {
        if let Some((_, rest)) = entry.rsplit_once(&format!("[{property}: ")) {
            let values = rest.split([']', '=']).next().unwrap().split(", ");
            items.extend(values.map(|value| format!("{flag} [{property}: {value}]")));
        }
    }
    items
}

fn collect(command: &str, items: &mut BTreeSet<String>) {
    if items.contains(command) {
        return;
    }
    let output = help(command);
    if !output.status.success() {
        return;
    }
    items.insert(command.to_owned());
    let text = String::from_utf8(output.stdout).unwrap();
    let lists_commands = |heading: &str| heading.to_lowercase().ends_with("commands:");
    for entry in entries(&text, |heading| !lists_commands(heading)) {
        items.extend(describe_flag(&entry).iter().map(|item| format!("{command}: {item}")));
    }
    let subcommands = entries(&text, lists_commands);
    for name in subcommands.iter().filter_map(|entry| entry.split(' ').next()).filter(|name| *name != "help") {
        collect(&format!("{command} {name}"), items);
    }
}

fn accepts(command: &str, flag: &str) -> bool {
    let output = help(&format!("{command} {flag}"));
    output.status.success() || String::from_utf8_lossy(&output.stderr).contains("a value is required")
}

#[test]
fn released_subcommands_flags_and_variables_exist() {
    let (snapshot, mut current) = (Snapshot::read("command-line"), BTreeSet::new());
    for binary in ["meshd", "meshctl", "mesh-npc", "mesh-cluster", "mesh-aws", "mesh-docker", "mesh-image", "meshlab"] {
        collect(binary, &mut current);
    }
    // Aliases and hidden flags work without appearing in the help.
    for item in &snapshot.released {
        match item.split_once(": ") {
            None => collect(item, &mut current),
            Some((command, flag)) if !current.contains(item) && !flag.contains(' ') && accepts(command, flag) => {
                current.insert(item.clone());
            }
            Some(_) => {}
        }
    }
    assert!(accepts("meshd", "--mtu") && !accepts("meshd", "--unknown-flag"));
    snapshot.assert_kept_by(&current);
}
