//! Edits of a container's `resolv.conf` (sans-I/O). Each is idempotent and keeps unrelated lines.
//!
//! The driver does not edit the file. These functions remain because they are a released interface.

use std::net::IpAddr;

/// Docker's embedded DNS server.
const EMBEDDED_SERVER: &str = "127.0.0.11";

/// Whether Docker has written the file's final form, which names its embedded server.
#[must_use]
pub fn is_final(text: &str) -> bool {
    has_server(text, EMBEDDED_SERVER)
}

/// Searches `domain` first, and falls back to `server`.
#[must_use]
pub fn after_connect(text: &str, domain: &str, server: Option<IpAddr>) -> String {
    let server = server.filter(|server| !has_server(text, &server.to_string()));
    let text = with_domain(text, domain);
    let Some(server) = server else { return text };
    // Resolvers use only three servers, so it goes directly behind the first.
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    let position = lines.iter().position(|line| values(line, "nameserver").is_some()).map_or(0, |first| first + 1);
    lines.insert(position, format!("nameserver {server}"));
    join(lines)
}

/// No longer searches `domain`.
#[must_use]
pub fn after_disconnect(text: &str, domain: &str) -> String {
    let without = |line: &str| match values(line, "search") {
        Some(domains) if domains.iter().all(|other| *other == domain) => None,
        Some(domains) => Some(line_of("search", domains.into_iter().filter(|other| *other != domain))),
        None => Some(line.to_owned()),
    };
    join(text.lines().filter_map(without))
}

/// Docker sets `ndots:0`, with which musl never searches and glibc finds only the local replicas of a service.
fn with_domain(text: &str, domain: &str) -> String {
    let (mut kept, mut search, mut options) = (Vec::new(), Vec::new(), Vec::new());
    for line in text.lines() {
        // The last `search` or `domain` line counts, while options accumulate (resolv.conf(5)).
        if let Some(domains) = values(line, "search").or_else(|| values(line, "domain")) {
            search = domains;
        } else if let Some(more) = values(line, "options") {
            options.extend(more.into_iter().filter(|option| *option != "ndots:0"));
        } else {
            kept.push(line.to_owned());
        }
    }
    if !search.contains(&domain) {
        search.insert(0, domain);
    }
    if !options.iter().any(|option| option.starts_with("ndots:")) {
        options.push("ndots:1");
    }
    join(kept.into_iter().chain([line_of("search", search), line_of("options", options)]))
}

fn has_server(text: &str, server: &str) -> bool {
    text.lines().filter_map(|line| values(line, "nameserver")).any(|servers| servers.first() == Some(&server))
}

/// The words after `keyword`, up to a comment.
fn values<'a>(line: &'a str, keyword: &str) -> Option<Vec<&'a str>> {
    let mut words = line.split_whitespace();
    (words.next()? == keyword).then(|| words.take_while(|word| !word.starts_with(['#', ';'])).collect())
}

fn line_of<'a>(keyword: &str, words: impl IntoIterator<Item = &'a str>) -> String {
    words.into_iter().fold(keyword.to_owned(), |line, word| line + " " + word)
}

fn join(lines: impl IntoIterator<Item = String>) -> String {
    lines.into_iter().map(|line| line.trim_end().to_owned() + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: Option<IpAddr> = Some(IpAddr::V4(std::net::Ipv4Addr::new(169, 254, 67, 53)));

    #[test]
    fn the_hosts_settings_are_kept() {
        let host = "# DHCP\r\ndomain old\r\nsearch\tcorp.example # office\r\noptions ndots:2\r\nnameserver 192.0.2.1";
        let edited = after_connect(host, "a.mesh.local", None);
        let expected = "# DHCP\nnameserver 192.0.2.1\nsearch a.mesh.local corp.example\n";
        assert_eq!(edited, format!("{expected}options ndots:2\n"));
        assert_eq!(after_connect(&edited, "a.mesh.local", None), edited);
    }

    #[test]
    fn a_running_container_keeps_dockers_server_first() {
        let running = "nameserver 127.0.0.11\noptions edns0 ndots:0\n";
        let connected = after_connect(running, "a.mesh.local", None);
        assert_eq!(connected, "nameserver 127.0.0.11\nsearch a.mesh.local\noptions edns0 ndots:1\n");
        let both = after_connect(&connected, "b.mesh.local", SERVER);
        assert!(
            both.starts_with("nameserver 127.0.0.11\nnameserver 169.254.67.53\nsearch b.mesh.local a.mesh.local\n")
        );
        let one = after_disconnect(&both, "a.mesh.local");
        assert!(one.contains("search b.mesh.local\n") && !after_disconnect(&one, "b.mesh.local").contains("search"));
    }
}
