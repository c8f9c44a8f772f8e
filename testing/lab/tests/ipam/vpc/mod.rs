//! `mesh-aws` with real daemons, against moto.

mod cloud;
mod proxy;
mod restricted_socket;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::process::Command;
use std::time::{Duration, SystemTime};

use ipnet::IpNet;
use meshwork_api::model::{Ipam, StatusReport};
use meshwork_api::vpc::VpcRoutes;
use meshwork_lab::{Host, Lab, Progress, Running, eventually, native};
use meshwork_sys::process::{Signal, signal};

use self::cloud::{Cloud, run, set_key, spawn};
use self::proxy::{PROXY, element};
use crate::addresses::ManualPod;
use crate::support::{wait_for_ping, wait_until, wait_until_healthy};
use crate::tools;

const DEADLINE: Duration = Duration::from_secs(60);
const UNENCRYPTED: [&str; 2] = ["--encryption", "off"];
const HALVES: [&str; 2] = ["10.32.0.0/13", "10.40.0.0/13"];

type Routes = BTreeMap<String, String>;

#[test]
fn routes_follow_transfers_removal_and_drain_and_spare_foreign_ones() {
    let builder = (1..=3).fold(Lab::build("vpc").unwrap().hosts(3), |lab, number| lab.flags(number, &UNENCRYPTED));
    let lab = builder.up().unwrap();
    let (cloud, [one, two, three]) = (Cloud::start(&lab), [1, 2, 3].map(|number| lab.host(number)));
    cloud.behaviour().is_paged = true;
    let tables = [0, 1].map(|_| cloud.create_table(&cloud.vpc));
    for table in &tables {
        cloud.create_route(table, "0.0.0.0/0", &cloud.gateway);
        // An operator's routes to members: one for the whole pod range, and one outside it.
        cloud.create_route(table, "10.32.0.0/12", cloud.interface(one));
        cloud.create_route(table, "192.0.2.0/24", cloud.interface(three));
    }
    let foreign = cloud.routes(&tables[0]);
    let wait_for = |hosts: &[&Host], more: &Routes| {
        for table in &tables {
            wait_for_routes(&cloud, table, || {
                let own = hosts.iter().flat_map(|host| routes_of(&cloud, host));
                own.chain(foreign.clone()).chain(more.clone()).collect()
            });
        }
    };
    let assert_quiet = |hosts: &[&Host]| {
        let before = cloud.behaviour().changes.clone();
        cloud.wait_for_syncs(hosts);
        assert_eq!(cloud.behaviour().changes, before);
    };
    let flags = format!("--route-table {}", tables.join(","));
    let [first, second, third] = [one, two, three].map(|host| spawn(host, &flags));
    wait_for(&[one, two, three], &Routes::new());

    let count = routes_of(&cloud, two).len() * 2;
    wait_for_status(two, 0, &format!("Routes: {count} installed, 0 over quota, 0 blocked"));
    let metrics = two.exec(["curl", "--silent", "--max-time", "20", "http://127.0.0.1:6782/metrics"]).unwrap();
    assert!(metrics.contains(&format!("meshwork_vpc_routes{{state=\"installed\"}} {count}\n")), "{metrics}");

    let pod = ManualPod::new(two, "moved");
    pod.try_attach(&["--ip", "10.32.0.77"]).unwrap();
    wait_for(&[one, two, three], &Routes::new());
    assert_eq!(cloud.routes(&tables[1])["10.32.0.77/32"], cloud.interface(two));

    let before = cloud.behaviour().changes.clone();
    one.restart().unwrap();
    cloud.wait_for_syncs(&[one]);
    drop(first);
    let first = spawn(one, &flags);
    cloud.wait_for_syncs(&[one, two, three]);
    assert_eq!(cloud.behaviour().changes, before, "restarts change nothing");

    // h3 still reaches EC2, and does not learn of its removal.
    lab.wait_until_ready(DEADLINE).unwrap();
    lab.partition(&[&[1, 2], &[3]]).unwrap();
    one.meshctl(&["peer", "remove", "h3", "--force"]).unwrap();
    let ipv6 = routes_of(&cloud, three).into_iter().filter(|(destination, _)| destination.contains(':')).collect();
    wait_for(&[one, two], &ipv6);
    wait_for_status(three, 1, "check its mesh-aws and its link to the mesh");
    assert_quiet(&[one, two, three]);

    drop(third);
    three.kill().unwrap();
    cloud.behaviour().terminated.push(cloud.interface(three).to_owned());
    wait_for(&[one, two], &Routes::new());

    pod.detach();
    two.meshctl(&["drain", "--timeout", "60"]).unwrap();
    wait_for(&[one, two], &Routes::new());
    assert!(HALVES.iter().all(|half| cloud.routes(&tables[0])[*half] == cloud.interface(one)));

    assert!(run(one, "--purge", 1).contains("stop it first"));
    stop(first);
    assert_eq!(one.get::<StatusReport>("/v1/status").unwrap().vpc_routes, None);
    one.kill().unwrap();
    run(one, "--purge", 0);
    wait_for(&[two], &Routes::new());
    assert!(!one.state().join("aws").exists());
    stop(second);
    run(two, "--purge", 0);
    wait_for(&[], &Routes::new());
}

#[test]
fn peers_stay_on_the_overlay_at_the_quota_and_go_native_below_it() {
    let lab = Lab::build("vpcnative").unwrap().hosts(2).flags(1, native::FLAGS).flags(2, native::FLAGS).up().unwrap();
    let (cloud, [one, two]) = (Cloud::start(&lab), [1, 2].map(|number| lab.host(number)));
    let (table, pods) = (cloud.create_table(&cloud.vpc), [one, two].map(|host| host.pod("pod").unwrap()));
    // The lab's router plays the VPC.
    let copy_routes = || {
        for (destination, target) in cloud.routes(&table) {
            let Some(host) = lab.hosts().iter().find(|host| cloud.interface(host) == target) else { continue };
            let gateway = host.underlay()[usize::from(destination.contains(':'))].to_string();
            lab.fabric().namespace().exec(["ip", "route", "replace", &destination, "via", &gateway]).unwrap();
        }
    };
    let uses = |family: usize, interface: &str| {
        let [from, to] = pods.each_ref().map(|pod| [pod.ipv4().unwrap(), pod.ipv6().unwrap()][family]);
        native::interface(one, from, to).is_ok_and(|used| used.starts_with(interface))
    };

    // The local route takes the place of the IPv6 one in this count.
    let count = routes_of(&cloud, one).len();
    cloud.behaviour().quota = Some(count);
    let config = one.directory().join("mesh-aws.toml");
    fs::write(&config, format!("route-table = [\"{table}\"]\n")).unwrap();
    let flags = format!("--config {}", config.display());
    let _first = spawn(one, &flags);
    wait_for_status(one, 0, &format!("{count} installed"));
    let _second = spawn(two, &flags);
    wait_for_status(two, 0, "stay on the overlay");
    copy_routes();
    wait_until("native IPv6, which has its own quota, and VXLAN for IPv4", || {
        uses(1, "eth0") && uses(0, "meshwork-vx")
    });
    wait_for_ping(&pods[0], &pods[1]);
    assert!(!uses(0, "eth0"));

    cloud.behaviour().quota = None;
    wait_for_status(two, 0, &format!("{} installed, 0 over quota", routes_of(&cloud, two).len()));
    copy_routes();
    native::wait_for((one, &pods[0]), (two, &pods[1]), "eth0").unwrap();
    wait_for_ping(&pods[0], &pods[1]);
    assert!(!two.meshctl(&["status"]).unwrap().contains("until meshd has --native-routing"));
}

#[test]
fn conflicts_and_the_quota_leave_prefixes_unrouted_and_are_reported() {
    let lab = Lab::build("vpcquota").unwrap().hosts(1).environment(1, "MESHD_ENCRYPTION", "off").up().unwrap();
    let (cloud, host) = (Cloud::start(&lab), lab.host(1));
    let [table, other] = [0, 1].map(|_| cloud.create_table(&cloud.vpc));
    let (flags, empty) = (format!("--route-table {table}"), cloud.routes(&table));
    let complete: Routes = empty.clone().into_iter().chain(routes_of(&cloud, host)).collect();

    let planned = run(host, &format!("{flags} --dry-run"), 0);
    assert!(planned.contains(&format!("{table}: create {} via {}", HALVES[1], cloud.interface(host))), "{planned}");
    assert!(planned.contains("add the table of subnet-"), "{planned}");
    assert!(cloud.behaviour().changes.is_empty() && !host.state().join("aws").exists());

    // The table's local route counts.
    let agent = spawn(host, &format!("{flags} --max-routes 2"));
    wait_for_status(host, 0, "2 installed, 1 over quota");
    assert_eq!(cloud.requests(host, "CreateRoute"), 2);
    stop(agent);
    cloud.behaviour().quota = Some(2);
    let agent = spawn(host, &flags);
    wait_for_status(host, 0, "is full, so 1 of this node's prefixes stay on the overlay");
    assert!(cloud.requests(host, "CreateRoute") > 2 && !cloud.routes(&table).contains_key(HALVES[1]));

    // Foreign routes inside the pod range, even blackholes, stay.
    let form = format!("CreateSubnet&VpcId={}&CidrBlock=198.19.0.0/24", second_vpc(&cloud));
    let form = format!("CreateNetworkInterface&SubnetId={}", element(&cloud.ec2(&form), "subnetId").unwrap());
    let stranger = element(&cloud.ec2(&form), "networkInterfaceId").unwrap().to_owned();
    assert!(run(host, &format!("{flags} --dry-run --interface {stranger}"), 1).contains("none of this host's"));
    cloud.behaviour().terminated.push(stranger.clone());
    let changes = cloud.behaviour().changes.clone();
    for (destination, target) in [(HALVES[1], &stranger), ("10.41.0.0/24", &cloud.gateway), ("10.33.0.0/24", &stranger)]
    {
        cloud.create_route(&table, destination, target);
        wait_for_status(host, 1, &format!("conflicts with the route {destination} via {target} in {table}"));
        assert_eq!(&cloud.routes(&table)[destination], target);
        cloud.delete_route(&table, destination);
    }
    assert_eq!(cloud.behaviour().changes, changes);
    cloud.behaviour().quota = None;
    wait_for_routes(&cloud, &table, || complete.clone());
    wait_for_status(host, 0, "3 installed, 0 over quota, 0 blocked");

    cloud.set_source_dest_check(host, true);
    wait_for_status(host, 1, "--no-source-dest-check");
    cloud.set_source_dest_check(host, false);
    wait_until_healthy(host);

    // A table that is no longer configured loses the routes, and so do all if meshd requires encryption.
    stop(agent);
    let agent = spawn(host, &format!("--route-table {other}"));
    wait_for_routes(&cloud, &other, || complete.clone());
    wait_for_routes(&cloud, &table, || empty.clone());
    host.stop().unwrap();
    host.start_with(&["--encryption", "required"]).unwrap();
    wait_for_routes(&cloud, &other, || empty.clone());
    wait_for_status(host, 1, "meshd has --encryption required");
    host.restart().unwrap();
    wait_for_routes(&cloud, &other, || complete.clone());
    stop(agent);
    cloud.behaviour().fixed = Some(proxy::error(403, "UnauthorizedOperation"));
    let _agent = spawn(host, "--withdraw");
    wait_for_status(host, 1, "3 installed");
    cloud.behaviour().fixed = None;
    wait_for_status(host, 0, "withdrawal complete");
    assert_eq!(cloud.routes(&other), empty);
}

#[test]
fn api_failures_are_retried_or_reported_with_a_remedy() {
    let lab = Lab::build("vpcfail").unwrap().hosts(1).flags(1, &UNENCRYPTED).up().unwrap();
    let (cloud, host) = (Cloud::start(&lab), lab.host(1));
    let table = cloud.create_table(&cloud.vpc);
    let flags = format!("--route-table {table}");
    let complete: Routes = cloud.routes(&table).into_iter().chain(routes_of(&cloud, host)).collect();
    check_settings(&cloud, host, &flags);
    check_tls(host, &flags);

    // Reads lag behind the writes, which are throttled at first.
    let outdated = cloud.ec2(&format!("DescribeRouteTables&RouteTableId.1={table}"));
    cloud.behaviour().outdated = vec![outdated.clone(); 3];
    cloud.behaviour().failures.extend([
        ("DescribeRouteTables", 400, "RequestExpired"),
        ("DescribeRouteTables", 500, "InternalError"),
        ("CreateRoute", 503, "RequestLimitExceeded"),
        ("CreateRoute", 400, "Client.RequestLimitExceeded"),
    ]);
    let agent = spawn(host, &flags);
    wait_for_routes(&cloud, &table, || complete.clone());
    wait_until("the end of the outdated reads", || cloud.behaviour().outdated.is_empty());
    cloud.wait_for_syncs(&[host]);
    wait_for_status(host, 0, "3 installed");
    assert_eq!(cloud.behaviour().changes.len(), 3);
    assert_eq!(host.get::<StatusReport>("/v1/status").unwrap().vpc_routes.unwrap().throttled_requests, 2);

    // moto checks the signature and the policy. The process picks up new credentials when EC2 rejects its own.
    let wrong_secret = [cloud.key[0].clone(), "wrong".to_owned()];
    for (key, expected) in
        [(wrong_secret, "renew the AWS credentials"), (cloud.user_without_permissions(), "IAM policy")]
    {
        set_key(host, &key);
        cloud.behaviour().failures.push_back(("DescribeRouteTables", 401, "AuthFailure"));
        wait_for_status(host, 1, expected);
    }
    set_key(host, &cloud.key);
    wait_until_healthy(host);

    for (response, expected) in [
        (proxy::error(503, "RequestLimitExceeded"), "raise --interval"),
        ((200, "<html><body>Sign in</body></html>".to_owned()), "check --endpoint"),
    ] {
        cloud.behaviour().fixed = Some(response);
        wait_for_status(host, 1, expected);
    }
    cloud.behaviour().fixed = None;
    wait_until_healthy(host);
    assert_eq!(cloud.routes(&table), complete);

    drop(agent);
    let report = File::options().write(true).open(VpcRoutes::path(&host.socket())).unwrap();
    report.set_modified(SystemTime::now() - Duration::from_secs(60)).unwrap();
    wait_for_status(host, 1, "the process has stopped");

    // A deletion that may have been executed is not repeated, and the ledger stays until a purge is complete.
    cloud.behaviour().failures.push_back(("DeleteRoute", 500, "InternalError"));
    assert!(run(host, "--purge", 1).contains("DeleteRoute failed: InternalError"));
    assert_eq!(cloud.requests(host, "DeleteRoute"), 1);
    let ledger = host.state().join("aws/routes.json");
    fs::write(&ledger, &fs::read(&ledger).unwrap()[..40]).unwrap();
    assert!(run(host, "--purge", 1).contains("move it away"));
    let agent = spawn(host, &flags);
    wait_for_status(host, 1, "move it away");
    fs::remove_file(ledger).unwrap();
    wait_for_status(host, 0, "3 installed");
    stop(agent);
    // The purge outlasts reads that do not list the routes yet.
    cloud.behaviour().outdated = vec![outdated];
    run(host, "--purge", 0);
    assert_eq!(cloud.routes(&table).into_values().collect::<Vec<_>>(), ["local"]);
    wait_until_healthy(host);
}

#[test]
fn the_chart_adds_the_container_only_with_route_tables() {
    let render = |values: &[&str]| {
        let chart = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/chart");
        let mut helm = Command::new(tools::bin("kubernetes").join("helm"));
        let output = helm.args(["template", chart, "--kube-version=1.34"]).args(values).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    assert!(!render(&[]).contains("aws"));
    let manifest = render(&["--set=aws.routeTables={rtb-0000000a,rtb-0000000b},aws.maxRoutes=40,aws.withdraw=true"]);
    for expected in [
        "command: [/bin/mesh-aws]",
        "MESH_AWS_ROUTE_TABLE, value: \"rtb-0000000a,rtb-0000000b\"",
        "MESH_AWS_MAX_ROUTES, value: \"40\"",
        "MESH_AWS_WITHDRAW, value: \"true\"",
        "path: /var/lib/meshwork/aws",
    ] {
        assert!(manifest.contains(expected), "{expected}");
    }
}

fn check_settings(cloud: &Cloud, host: &Host, flags: &str) {
    let elsewhere = cloud.create_table(&second_vpc(cloud));
    for (words, code, expected) in [
        (String::new(), 2, "set --route-table"),
        ("--purge".to_owned(), 2, "no record of any routes"),
        (format!("{flags} --node-subnet 192.0.2.0/24"), 0, "outside --node-subnet"),
        (format!("{flags} --node-subnet 192.0.2.0/24,198.18.0.0/16"), 0, "create"),
        ("--route-table rtb-*".to_owned(), 2, "expected an ID"),
        (format!("{flags} --region us-east-1a"), 2, "expected a region"),
        (format!("{flags} --endpoint ftp://127.0.0.1"), 2, "must use https"),
        (format!("{flags},rtb-00000000"), 1, "rtb-00000000 does not exist"),
        (format!("{flags},{elsewhere}"), 1, "is in another VPC"),
        (format!("--route-table {elsewhere}"), 1, "found no network interface"),
        (format!("{flags} --interface eni-00000000"), 1, "found no network interface"),
        (format!("{flags} --interface {}", cloud.interface(host).to_uppercase()), 0, "create"),
    ] {
        let printed = run(host, &format!("{words} --dry-run"), code);
        assert!(printed.contains(expected), "{words}: {printed}");
    }
    let endless = "<Response><routeTableSet/><nextToken>again</nextToken></Response>".to_owned();
    for (body, expected) in [(endless, "exceeds 500 pages"), (" ".repeat(17 << 20), "length limit exceeded")] {
        cloud.behaviour().fixed = Some((200, body));
        let printed = run(host, &format!("{flags} --dry-run"), 1);
        assert!(printed.contains(expected), "{printed}");
    }
    cloud.behaviour().fixed = None;
}

fn check_tls(host: &Host, flags: &str) {
    let [key, certificate, trusted] =
        ["key.pem", "certificate.pem", "trusted.pem"].map(|name| host.directory().join(name).display().to_string());
    let request = format!(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {key} -out {certificate} \
         -subj /CN=ec2 -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE"
    );
    host.exec(request.split(' ')).unwrap();
    let listen = format!("OPENSSL-LISTEN:5443,bind=127.0.0.1,fork,verify=0,cert={certificate},key={key}");
    let line = ["socat", "-d", "-d", &listen, &format!("TCP:{PROXY}")];
    let mut server = host.namespace().spawn(line, &host.directory().join("socat.log")).unwrap();
    server.wait_for("listening on", DEADLINE).unwrap();
    let words = format!("{flags} --dry-run --endpoint 127.0.0.1:5443");
    assert!(run(host, &words, 1).contains("invalid peer certificate"));
    fs::copy(certificate, trusted).unwrap();
    assert!(run(host, &words, 0).contains("create"));
}

fn second_vpc(cloud: &Cloud) -> String {
    element(&cloud.ec2("CreateVpc&CidrBlock=198.19.0.0/16"), "vpcId").unwrap().to_owned()
}

/// The routes that a host should have, by its daemon's view.
fn routes_of(cloud: &Cloud, host: &Host) -> Routes {
    let status = host.get::<StatusReport>("/v1/status").unwrap().status;
    let owners = host.get::<Ipam>("/v1/ipam").unwrap().peers;
    let mut blocks: Vec<_> =
        owners.into_iter().filter(|owner| owner.id == status.peer.id).flat_map(|owner| owner.parts).collect();
    blocks.extend(status.overlay.iter().filter(|own| own.is_ipv6()).map(|own| IpNet::new(*own, 112).unwrap().trunc()));
    let prefixes = IpNet::aggregate(&blocks).into_iter().map(|prefix| prefix.to_string());
    let split = |prefix: String| if prefix == "10.32.0.0/12" { HALVES.map(str::to_owned).into() } else { vec![prefix] };
    prefixes.flat_map(split).map(|prefix| (prefix, cloud.interface(host).to_owned())).collect()
}

#[track_caller]
fn wait_for_routes(cloud: &Cloud, table: &str, expected: impl Fn() -> Routes) {
    eventually(DEADLINE, "the expected routes", || {
        let (found, expected) = (cloud.routes(table), expected());
        Ok(if found == expected {
            Progress::Done(())
        } else {
            Progress::Missing(format!("{found:#?} for {expected:#?}"))
        })
    })
    .unwrap();
}

/// Waits until `meshctl status` prints `words` and exits with `code`.
#[track_caller]
fn wait_for_status(host: &Host, code: i32, words: &str) {
    eventually(DEADLINE, words, || {
        let output = host.namespace().output(host.meshctl_line(&["status"]))?;
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        let is_expected = output.status.code() == Some(code) && printed.contains(words);
        Ok(if is_expected { Progress::Done(()) } else { Progress::Missing(printed) })
    })
    .unwrap();
}

fn stop(mut agent: Running) {
    // Signals are handled from before the first log line.
    wait_until("a started mesh-aws", || !agent.printed().is_empty());
    signal(agent.id(), Signal::Term).unwrap();
    assert!(agent.wait_for_end(DEADLINE).unwrap().success());
}
