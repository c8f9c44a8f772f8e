//! The `meshlab` command line: the names, paths and subcommands that scripts rely on.

use crate::support::wait_until;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Output};

const LAB: &str = "cmdline";

/// Removes the lab even if the test fails.
struct Cleaned;

impl Drop for Cleaned {
    fn drop(&mut self) {
        meshlab(&["down", "--name", LAB]);
    }
}

#[test]
fn a_lab_is_created_used_and_removed() {
    let _cleaned = Cleaned;
    let message = succeed(&["up", "--hosts", "2", "--name", LAB]);
    assert!(message.contains("2 hosts formed a mesh"), "{message}");
    for host in ["h1", "h2"] {
        assert!(Path::new(&format!("/run/netns/mwlab-{LAB}-{host}")).exists());
        assert!(Path::new(&format!("/run/meshlab/{LAB}/{host}/meshd.sock")).exists());
    }

    let first = address(&succeed(&["pod", "h1", "--name", LAB]));
    let web = address(&succeed(&["pod", "h2", "web", "--name", LAB]));
    let listed = succeed(&["ls"]);
    assert!(listed.contains(&format!("lab {LAB}")) && listed.contains(&first) && listed.contains(&web), "{listed}");

    let ping = |from: &str, to: &str| meshlab(&["exec", from, "--name", LAB, "--", "ping", "-c1", "-W1", to]);
    wait_until("a reply from the pod", || ping("h1/p1", &web).status.success());
    for command in ["stop", "start"] {
        succeed(&[command, "h2", "--name", LAB]);
        assert!(!meshlab(&[command, "h2", "--name", LAB]).status.success(), "a second {command} is refused");
        let answers = UnixStream::connect(format!("/run/meshlab/{LAB}/h2/meshd.sock")).is_ok();
        assert_eq!(answers, command == "start");
    }
    wait_until("a reply after the restart", || ping("h1/p1", &web).status.success());
    succeed(&["cut", "h1", "h2", "--name", LAB]);
    assert!(!ping("h1", "198.18.0.10").status.success());
    succeed(&["heal", "--name", LAB]);
    assert!(ping("h1", "198.18.0.10").status.success());
    succeed(&["partition", "h1", "h2", "--name", LAB]);
    assert!(!ping("h1", "198.18.0.10").status.success());
    succeed(&["heal", "--name", LAB]);
    assert!(ping("h1", "198.18.0.10").status.success());

    let conditions = ["--loss", "1", "--delay", "20", "--rate", "100mbit", "--mtu", "1400"];
    let reported = succeed(&[&["link", "h1"][..], &conditions, &["--name", LAB]].concat());
    assert_eq!(reported, "h1  delay 20ms, loss 1 %, rate 100000000bit, mtu 1400\n");
    let line = ["exec", "h1", "--name", LAB, "--", "sh", "-c", "ip link show eth0; tc qdisc show dev eth0"];
    let shown = succeed(&line);
    assert!(shown.contains("mtu 1400") && shown.contains("tbf") && shown.contains("100Mbit"), "{shown}");
    let reported = succeed(&["link", "h1", "--loss", "100", "--name", LAB]);
    assert!(reported.contains("loss 100 %") && reported.contains("delay 20ms"), "the rest stays: {reported}");
    assert!(!ping("h1", "198.18.0.10").status.success());
    assert_eq!(succeed(&["link", "h1", "--clean", "--name", LAB]), "h1  good\n");
    wait_until("a reply over the restored link", || ping("h1", "198.18.0.10").status.success());
    let shown = succeed(&line);
    assert!(shown.contains("mtu 1500") && !shown.contains("tbf"), "{shown}");

    succeed(&["down", "--name", LAB]);
    assert!(!Path::new(&format!("/run/netns/mwlab-{LAB}-h1")).exists());
    assert!(!Path::new(&format!("/run/meshlab/{LAB}")).exists());
    assert!(!succeed(&["ls"]).contains(&format!("lab {LAB}\n")));
    succeed(&["down", "--name", LAB]);
}

#[test]
fn an_unknown_lab_is_named_with_a_remedy() {
    let output = meshlab(&["heal", "--name", "nosuchlab"]);
    assert!(!output.status.success());
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(message.contains("nosuchlab") && message.contains("meshlab up"), "{message}");
}

#[test]
fn a_closed_output_pipe_causes_no_panic() {
    const LAB: &str = "unheard";
    for words in [&["up", "--hosts", "1", "--name", LAB][..], &["ls"], &["pod", "h1", "--name", LAB]] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let errors = writer.try_clone().unwrap();
        let status = Command::new(env!("CARGO_BIN_EXE_meshlab")).args(words).stdout(writer).stderr(errors).status();
        let code = status.unwrap().code();
        // Actions complete before they print. Only a listing may exit early.
        assert!(code == Some(0) || (code == Some(141) && words == ["ls"]), "{words:?}: {code:?}");
    }
    let listed = succeed(&["ls"]);
    succeed(&["down", "--name", LAB]);
    assert!(listed.contains(&format!("lab {LAB}\n")), "{listed}");
}

fn meshlab(words: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_meshlab")).args(words).output().unwrap()
}

fn succeed(words: &[&str]) -> String {
    let output = meshlab(words);
    assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// `NAME  NAMESPACE  IPV4  IPV6`
fn address(line: &str) -> String {
    line.split_whitespace().nth(2).unwrap().to_owned()
}
