//! Layout of `meshctl --help`: subcommands grouped by task, which clap cannot do by itself, and examples.

use clap::Subcommand as _;
use clap::builder::Styles;

use crate::cli::Command;

/// `scripts/man-pages` and the reference generator find subcommands under headings that end with "commands:".
const GROUPS: [(&str, &[&str]); 5] = [
    ("Setup", &["join", "leave", "migrate"]),
    ("Container", &["attach", "detach", "ps"]),
    ("Diagnostic", &["status", "check", "trace", "flows", "ui", "report"]),
    (
        "Management",
        &["node", "peer", "cluster", "token", "secret", "trust", "ipam", "pool", "route", "dns", "service", "policy"],
    ),
    ("Other", &["version"]),
];

const EXAMPLES: &[&str] = &[
    "join                                   # create a mesh",
    "token create > token                   # create a join token",
    "join --token-file token                # join with it on another host",
    "attach web                             # attach a Docker container",
    "peer connections                       # find out why a peer does not connect",
    "policy explain shop/web shop/db 5432   # find out why a connection is dropped",
    "peer remove node-3                     # recover a dead node's addresses",
    "completion bash                        # print a completion script for a shell",
    "help peer remove                       # show the help of a command",
];

const EXIT_CODES: &str =
    "  0  Success\n  1  Failure, or the node is unhealthy\n  2  Invalid usage\n  3  meshd is unreachable";

/// The clap template of the top-level help.
pub(crate) fn template() -> String {
    let (all, literal) = (Command::augment_subcommands(clap::Command::default()), *Styles::default().get_literal());
    let mut text = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (task, names) in GROUPS {
        text += &format!("\n{}\n", heading(&format!("{task} commands")));
        for name in names {
            let about = all.find_subcommand(name).and_then(clap::Command::get_about).cloned().unwrap_or_default();
            text += &format!("  {literal}{name:<10}{literal:#}  {about}\n");
        }
    }
    let (options, exit_codes) = (heading("Options"), heading("Exit codes"));
    format!("{text}\n{options}\n{{options}}\n\n{}\n\n{exit_codes}\n{EXIT_CODES}", examples(EXAMPLES))
}

/// An "Examples" section with these arguments to `meshctl`.
pub(crate) fn examples(lines: &[&str]) -> String {
    lines.iter().fold(heading("Examples"), |text, line| format!("{text}\n  meshctl {line}"))
}

/// clap strips the style if colour is off.
fn heading(title: &str) -> String {
    let style = *Styles::default().get_header();
    format!("{style}{title}:{style:#}")
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, Parser as _};

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn every_visible_subcommand_is_in_one_group() {
        let root = Cli::command();
        let mut visible: Vec<_> =
            root.get_subcommands().filter(|command| !command.is_hide_set()).map(clap::Command::get_name).collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn every_example_parses() {
        let (mut pending, mut count) = (vec![Cli::command()], 0);
        while let Some(mut command) = pending.pop() {
            pending.extend(command.get_subcommands().cloned());
            for line in command.render_long_help().to_string().lines().filter(|line| line.starts_with("  meshctl ")) {
                let error =
                    Cli::try_parse_from(line.split_whitespace().take_while(|word| !["#", ">"].contains(word))).err();
                assert!(error.as_ref().is_none_or(|error| error.exit_code() == 0), "{line}: {error:?}");
                count += 1;
            }
        }
        assert!(count > EXAMPLES.len());
    }
}
