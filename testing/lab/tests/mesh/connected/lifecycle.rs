//! Tokens, rotations, restarts and disconnection.

use meshwork_lab::Ping;

use super::*;

fn fails_with(host: &Host, command: &[&str], words: &str) {
    let error = host.meshctl(command).unwrap_err().to_string();
    assert!(error.contains(words), "{error}");
}

#[test]
fn a_connection_outlasts_rotations_restarts_and_new_nodes_and_excludes_a_revoked_one() {
    let lab = meshes(Lab::build("outlast").unwrap().hosts(3), &[("east", &[1, 2]), ("west", &[3])]);
    let [east, second, west] = [1, 2, 3].map(|host| lab.host(host));
    let [web, stolen, far] =
        [(east, "web"), (second, "stolen"), (west, "far")].map(|(host, name)| host.pod(name).unwrap());
    west.connect_mesh(east).unwrap();
    reach_each_other(&stolen, &far);
    let (alias, secret) = (addresses_of(&far, &stolen)[0], west.key_id().unwrap());

    fails_with(east, &["peer", "revoke", "h3"], "h3");
    east.meshctl(&["peer", "revoke", "h2", "--timeout", "90"]).unwrap();
    wait_until("the exclusion of the revoked node", || source_at(&stolen, &far, alias).is_none());
    assert_eq!(west.key_id().unwrap(), secret);
    west.meshctl(&["secret", "rotate", "--timeout", "90"]).unwrap();
    reach_each_other(&web, &far);

    second.kill().unwrap();
    lab.reboot(2).unwrap();
    second.exec(["find", second.state().to_str().unwrap(), "-mindepth", "1", "-delete"]).unwrap();
    fs::copy(east.secret(), second.secret()).unwrap();
    second.start().unwrap();
    wait_until("a ready node", || {
        second.get::<serde_json::Value>("/v1/status").is_ok_and(|status| status["ready"] == true)
    });
    reach_each_other(&second.pod("late").unwrap(), &far);

    std::thread::scope(|scope| {
        let pings =
            scope.spawn(|| Ping::to(alias).count(200).every(Duration::from_millis(10)).run(web.namespace()).unwrap());
        west.take_over().unwrap();
        assert_eq!(pings.join().unwrap().received, 200);
    });

    lab.partition(&[&[1, 2], &[3]]).unwrap();
    west.kill().unwrap();
    lab.reboot(3).unwrap();
    west.start().unwrap();
    wait_until("the fault", || {
        west.get::<serde_json::Value>("/v1/status")
            .is_ok_and(|it| it["ready"] == true && it.to_string().contains("cluster_unreachable"))
    });
    let alone = west.pod("alone").unwrap();
    let route = west.exec(["ip", "route", "get", &east.alias_of(web.ipv4().unwrap()).unwrap().to_string()]).unwrap();
    assert!(route.contains("meshwork0"), "{route}");
    lab.heal().unwrap();
    reach_each_other(&web, &alone);
}

#[test]
fn a_token_connects_one_mesh_once_and_a_disconnection_reaches_offline_nodes() {
    let builder = Lab::build("offer").unwrap().hosts(4).flags(3, &["--ipam-range", "10.64.0.0/12"]);
    let lab = meshes(builder, &[("east", &[1, 2]), ("west", &[3]), ("thief", &[4])]);
    let [east, second, west, thief] = [1, 2, 3, 4].map(|host| lab.host(host));
    let (web, far, file) = (second.pod("web").unwrap(), west.pod("far").unwrap(), west.directory().join("token"));
    let connect = ["cluster", "connect", "--token-file", file.to_str().unwrap()];
    fs::write(&file, east.meshctl(&["token", "create"]).unwrap()).unwrap();
    fails_with(west, &connect, "meshctl cluster offer");
    fs::write(&file, format!("\u{feff}{}\r\n", east.meshctl(&["cluster", "offer", "--name", "partner"]).unwrap()))
        .unwrap();
    fails_with(second, &connect, "already in one mesh");
    assert!(west.meshctl(&[&connect[..], &["--dry-run"]].concat()).unwrap().contains("not translated"));
    assert!(!east.state().join("connections").exists());

    west.meshctl(&connect).unwrap();
    // As if the command had been interrupted between the two meshes.
    west.kill().unwrap();
    fs::remove_file(west.state().join("connections")).unwrap();
    west.start().unwrap();
    wait_until("the resumed command", || west.meshctl(&connect).is_ok());
    west.meshctl(&connect).unwrap();
    fails_with(thief, &connect, "used");
    reach_each_other(&web, &far);
    assert_eq!(addresses_of(&far, &web), far.addresses());
    fails_with(east, &["cluster", "remove", "partner"], "cluster disconnect partner");

    second.kill().unwrap();
    east.meshctl(&["cluster", "disconnect", "partner"]).unwrap();
    second.start().unwrap();
    wait_until("the removal", || second.meshctl(&["cluster", "list"]).is_ok_and(|list| list.lines().count() == 2));
    assert_eq!(wait_until_healthy(second).peers.values().sum::<usize>(), 2);
    assert_eq!(source_at(&far, &web, web.ipv4().unwrap()), None);
    let is_blocked = || !second.exec(["ip", "route", "show", "10.64.0.0/12"]).unwrap().is_empty();
    assert!(is_blocked());
    east.meshctl(&["cluster", "disconnect", "partner", "--release"]).unwrap();
    wait_until("the release of the range", || !is_blocked());
    west.meshctl(&["cluster", "disconnect", "east"]).unwrap();
    wait_until_healthy(west);
    fails_with(west, &connect, "used");
    west.connect_mesh(east).unwrap();
    reach_each_other(&web, &far);
}
