//! Runs the tutorial for two hosts, with stand-ins for apt and systemd.

use std::fs;

use meshwork_lab::{Lab, administer};

use super::{DEADLINE, read};

/// `$1` is a directory that both hosts share, and `$2` replaces the host name, which they also share.
const PRELUDE: &str = r#"
cd "$1"
export MESHD_NICKNAME=$2
apt() { [ "$*" = "install ./meshwork.deb" ]; }
systemctl() {
    case $* in
        "enable --now mesh-npc")
            mesh-npc --policies /etc/meshwork/policies 2>/run/mesh-npc.log & controller=$!
            until grep -q 'policy rules installed' /run/mesh-npc.log; do sleep 0.1; done ;;
        "disable --now mesh-npc") kill $controller; wait $controller || true ;;
        *) return 1 ;;
    esac
}
"#;

#[test]
fn the_tutorial_for_two_hosts_prints_what_it_shows() {
    let lab = Lab::build("tutorial").unwrap().hosts(2).without_daemons().unwrap();
    let text = read("docs/tutorials/two-hosts.md");
    let parts = Vec::from_iter(text.split("```"));
    let (mut scripts, mut steps) = ([PRELUDE.to_owned(), PRELUDE.to_owned()], Vec::new());
    for (index, part) in parts.iter().enumerate() {
        let Some(commands) = part.strip_prefix("sh\n") else { continue };
        let shown = parts.get(index + 2).and_then(|next| next.strip_prefix("text\n")).unwrap_or_default().trim();
        let place = parts[index - 1].rsplit("On ").next().unwrap().trim();
        let hosts = ["`h1`:", "`h2`:"].map(|name| place == name || place == "both hosts:");
        assert!(hosts.contains(&true), "no host is named before {commands}");
        // A trace that finds a drop exits with 1.
        let tolerance = if commands.starts_with("meshctl trace") { " || [ $? = 1 ]" } else { "" };
        for host in (0..2).filter(|host| hosts[*host]) {
            let (step, commands) = (steps.len(), commands.trim_end());
            scripts[host] += &format!(
                "until [ -e go{step} ]; do sleep 0.1; done\necho 'begin {step}.'\n{commands}{tolerance}\necho 'end {step}.'\n"
            );
            steps.push((host, shown));
        }
    }
    assert_eq!(steps.iter().filter(|(_, shown)| !shown.is_empty()).count(), 3);

    let shared = lab.host(1).directory().join("shared");
    fs::create_dir_all(&shared).unwrap();
    let mut shells = [1, 2].map(|number| {
        let (script, name) = (format!("{}sleep infinity", scripts[usize::from(number) - 1]), format!("h{number}"));
        administer(lab.host(number), "192.0.2.99", &script, &[shared.to_str().unwrap(), &name]).unwrap()
    });
    for (step, (host, shown)) in steps.into_iter().enumerate() {
        fs::write(shared.join(format!("go{step}")), "").unwrap();
        let ended = shells[host].wait_for(&format!("end {step}."), 2 * DEADLINE);
        let printed = shells[host].printed();
        ended.unwrap_or_else(|error| panic!("{error}\n{printed}"));
        assert!(printed.rsplit(&format!("begin {step}.")).next().unwrap().contains(shown), "{shown} in {printed}");
    }
}
