//! Converts the `--help` output of a binary and its subcommands to Markdown.

use std::path::Path;
use std::process::Command;

/// No test runs `mesh-aws` with defaults that lead to AWS or to instance metadata.
const NO_AWS: [(&str, &str); 4] = [
    ("AWS_EC2_METADATA_DISABLED", "true"),
    ("AWS_ENDPOINT_URL", "http://127.0.0.1:9"),
    ("AWS_ACCESS_KEY_ID", "dummy"),
    ("AWS_SECRET_ACCESS_KEY", "dummy"),
];

/// clap indents terms by at most this much, and their descriptions further.
const MAX_TERM_INDENT: usize = 6;

/// A heading of the help text and its indented lines.
struct Section<'a> {
    title: &'a str,
    lines: Vec<&'a str>,
}

impl<'a> Section<'a> {
    /// Terms and their descriptions, except those that clap adds to every command.
    fn entries(&self) -> Vec<(&'a str, String)> {
        let mut entries = Vec::<(&str, String)>::new();
        for line in &self.lines {
            let text = line.trim_start();
            if line.len() - text.len() <= MAX_TERM_INDENT {
                let (term, description) = text.split_once("  ").unwrap_or((text, ""));
                entries.push((term, description.to_owned()));
            } else {
                let is_list = text.starts_with("- ") || text == "Possible values:";
                entries.last_mut().unwrap().1.extend([if is_list { "<br>" } else { " " }, text]);
            }
        }
        entries.retain(|(term, _)| !["help", "-h, --help", "-V, --version"].contains(term));
        entries
    }
}

/// The reference of the subcommand at `path`, followed by those of its own subcommands.
pub(super) fn markdown(binary: &Path, path: &[&str]) -> String {
    // The help shows the current values of environment variables.
    let output = Command::new(binary).args(path).arg("--help").env_clear().envs(NO_AWS).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let help = String::from_utf8(output.stdout).unwrap();
    let (about, rest) = help.split_once("Usage: ").unwrap();
    let (usage, rest) = rest.split_once("\n\n").unwrap();
    let name = [&[binary.file_name().unwrap().to_str().unwrap()], path].concat().join(" ");
    let level = if path.is_empty() { "##" } else { "###" };
    let (mut text, mut children) = (format!("{level} {name}\n\n{about}`{usage}`\n\n"), String::new());
    for section in sections(rest) {
        let Section { title, lines } = &section;
        if lines.is_empty() {
            text += &format!("{title}\n\n");
        } else if *title == "Examples" {
            text += &format!("```sh\n{}\n```\n\n", lines.iter().map(|line| line.trim()).collect::<Vec<_>>().join("\n"));
        } else if title.to_lowercase().ends_with("commands") {
            text += &table(&section, |term| format!("[`{term}`](#{}-{term})", name.replace(' ', "-")));
            children.extend(section.entries().iter().map(|(term, _)| markdown(binary, &[path, &[term]].concat())));
        } else if *title != "Global options" || path.is_empty() {
            text += &table(&section, |term| format!("`{}`", term.replace('|', "\\|")));
        }
    }
    text + &children
}

fn sections(help: &str) -> Vec<Section<'_>> {
    let mut sections = Vec::<Section<'_>>::new();
    for line in help.lines().map(str::trim_end).filter(|line| !line.is_empty()) {
        if line.starts_with(' ') {
            sections.last_mut().unwrap().lines.push(line);
        } else {
            sections.push(Section { title: line.trim_end_matches(':'), lines: Vec::new() });
        }
    }
    sections
}

fn table(section: &Section<'_>, format_term: impl Fn(&str) -> String) -> String {
    let mut rows = String::new();
    for (term, description) in section.entries() {
        let words: Vec<_> = description.split_whitespace().collect();
        // clap prints an unset variable as `[env: NAME=]`.
        let description = (words.join(" ") + " ").replace("=] ", "] ").replace('|', "\\|");
        rows += &format!("| {} | {description}|\n", format_term(term));
    }
    if rows.is_empty() { rows } else { format!("| {} | Description |\n|---|---|\n{rows}\n", section.title) }
}
