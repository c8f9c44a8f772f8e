//! `meshctl report` on a real node: it is complete, holds no credential, and works after the daemon has died.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use data_encoding::{BASE64_NOPAD, BASE64URL_NOPAD, HEXLOWER, HEXUPPER};
use meshwork_identity::Identity;
use meshwork_lab::{Host, Lab};
use serde_json::Value;

use crate::support::{wait_for_kernel_objects, wait_until};

type Files = BTreeMap<String, Vec<u8>>;

#[test]
fn a_report_is_complete_and_holds_no_credential() {
    let lab = Lab::build("report").unwrap().hosts(2).up().unwrap();
    let (host, policies) = (lab.host(1), tempfile::tempdir().unwrap());
    let _controller = host.start_policy_controller(&["--policies", policies.path().to_str().unwrap()]).unwrap();
    wait_until("the policy controller", || host.get::<Value>("/v1/policy").is_ok());
    let pod = host.pod("web").unwrap().addresses()[0].to_string();
    wait_for_kernel_objects(host);

    // An invitation and a secret that an operator has pasted into the wrong place.
    let invitation = host.meshctl(&["invite", "--secret-file", host.secret().to_str().unwrap()]).unwrap();
    let credentials = credentials(host);
    host.meshctl(&["dns", "add", "pasted", invitation.trim(), "--type", "TXT"]).unwrap();
    let secret = fs::read_to_string(host.secret()).unwrap();
    host.meshctl(&["dns", "add", "bare", secret.trim(), "--type", "TXT"]).unwrap();
    assert_eq!(leaks(host.meshctl(&["dns", "-o", "json"]).unwrap().as_bytes(), &credentials), ["mesh secret"]);

    let (running, image) = (report(host, &["ip", "nft"]), report(host, &["nft"]));
    for (name, expected) in [
        ("status.txt", "h1"),
        ("api/peers.json", "\"h2\""),
        ("api/connections.json", "established"),
        ("api/paths.json", "\"h2\""),
        ("api/ipam.json", &pod),
        ("api/dns.json", "[redacted]"),
        ("api/services.json", "services"),
        ("api/policy.json", "policies"),
        ("api/events.json", "link_up"),
        ("metrics/meshd.txt", "meshwork_build_info"),
        ("metrics/mesh-npc.txt", "# EOF"),
    ] {
        assert!(text(&running, name).contains(expected), "{name}: {}", text(&running, name));
    }
    assert_eq!(missing(&running, "api/"), [""; 0]);

    host.kill().unwrap();
    let dead = report(host, &["ip", "nft"]);
    assert!(missing(&dead, "api/status").concat().contains("cannot reach meshd"));
    for files in [&running, &image, &dead] {
        for (name, expected) in [
            ("network/links.txt", "meshwork0"),
            ("network/routes.txt", &pod),
            ("network/rules.txt", "lookup"),
            ("firewall/nftables.txt", "table inet meshwork"),
            ("host/sysctls.txt", "net/ipv4/ip_forward = 1"),
        ] {
            assert!(text(files, name).contains(expected), "{name}: {}", text(files, name));
        }
        assert_eq!(missing(files, "network/"), [""; 0]);
        for (name, bytes) in files {
            assert_eq!(leaks(bytes, &credentials), [""; 0], "{name}");
        }
    }
}

#[test]
fn the_search_finds_a_credential_in_every_encoding() {
    let key: Vec<u8> = (0..32_u8).map(|index| index.wrapping_mul(149).wrapping_add(251)).collect();
    let credentials = [("key", key.clone())];
    for inner in [key.clone(), HEXLOWER.encode(&key).into(), HEXUPPER.encode(&key).into()] {
        for prefix in ["", "a", "ab"] {
            let framed = [prefix.as_bytes(), &inner, b"z"].concat();
            for planted in [BASE64_NOPAD.encode(&framed).into(), BASE64URL_NOPAD.encode(&framed).into(), framed] {
                assert_eq!(leaks(&planted, &credentials), ["key"]);
            }
        }
    }
    assert_eq!(leaks(b"unrelated", &credentials), [""; 0]);
}

/// The node's long-term secrets. Every invitation contains the mesh secret.
fn credentials(host: &Host) -> Vec<(&'static str, Vec<u8>)> {
    let read = |path: &Path| HEXLOWER.decode(fs::read_to_string(path).unwrap().trim().as_bytes()).unwrap();
    let seed = read(&host.state().join("identity"));
    let identity = Identity::from_seed(seed[..].try_into().unwrap());
    vec![
        ("mesh secret", read(&host.secret())),
        ("identity seed", seed),
        ("Noise key", identity.noise_private().to_vec()),
        // The Ed25519 seed follows a PKCS#8 header of 16 bytes (RFC 8410).
        ("signing key", identity.pkcs8_der()[16..48].to_vec()),
    ]
}

/// The credentials that occur raw or in hex, or in the base64 of either at any alignment.
fn leaks(bytes: &[u8], credentials: &[(&'static str, Vec<u8>)]) -> Vec<&'static str> {
    let contains = |needle: &[u8]| bytes.windows(needle.len()).any(|window| window == needle);
    let in_base64 = |form: &[u8]| {
        let whole_groups = |skip: usize| &form[skip..][..(form.len() - skip) / 3 * 3];
        let encodings = [BASE64_NOPAD, BASE64URL_NOPAD];
        (0..3).any(|skip| encodings.iter().any(|base64| contains(base64.encode(whole_groups(skip)).as_bytes())))
    };
    let occurs = |key: &[u8]| {
        let forms = [key.to_vec(), HEXLOWER.encode(key).into(), HEXUPPER.encode(key).into()];
        forms.iter().any(|form| contains(form) || in_base64(form))
    };
    credentials.iter().filter(|(_, key)| occurs(key)).map(|(name, _)| *name).collect()
}

/// Runs the report with only these tools and a `journalctl` that prints the daemon's log, and unpacks it with tar(1).
fn report(host: &Host, tools: &[&str]) -> Files {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().to_str().unwrap();
    for tool in tools {
        let path = host.exec(["sh", "-c", &format!("command -v {tool}")]).unwrap();
        symlink(path.trim(), directory.path().join(tool)).unwrap();
    }
    let stub = r#"printf '#!/bin/sh\nexec /bin/cat %s\n' "$1" >"$0/journalctl" && chmod +x "$0/journalctl""#;
    host.exec(["sh", "-c", stub, root, host.log().to_str().unwrap()]).unwrap();

    let archive = format!("{root}/report.tar.gz");
    let environment = ["env".into(), format!("PATH={root}").into()];
    host.exec(environment.into_iter().chain(host.meshctl_line(&["report", &archive]))).unwrap();
    let unpacked = Command::new("tar").args(["-xvzf", &archive, "-C", root]).output().unwrap();
    assert!(unpacked.status.success(), "{unpacked:?}");
    let read =
        |path: &str| (path.split_once('/').unwrap().1.to_owned(), fs::read(directory.path().join(path)).unwrap());
    let files: Files = String::from_utf8(unpacked.stdout).unwrap().lines().map(read).collect();
    assert!(!files["logs/meshd.log"].is_empty());
    files
}

#[track_caller]
fn text<'a>(files: &'a Files, name: &str) -> &'a str {
    std::str::from_utf8(files.get(name).unwrap_or_else(|| panic!("{name}: {:?}", missing(files, name)))).unwrap()
}

/// The manifest's reasons for the missing files whose names start with `prefix`.
fn missing(files: &Files, prefix: &str) -> Vec<String> {
    let manifest: Value = serde_json::from_slice(&files["manifest.json"]).unwrap();
    let entries = manifest["missing"].as_array().unwrap().iter();
    entries
        .filter(|one| one["name"].as_str().unwrap().starts_with(prefix))
        .map(|one| one["reason"].to_string())
        .collect()
}
