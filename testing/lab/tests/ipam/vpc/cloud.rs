//! A VPC in moto with an interface for each lab host, and the `mesh-aws` processes that use it.

use std::collections::BTreeMap;
use std::fs;
use std::process::Output;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use meshwork_lab::{Binaries, Host, Lab, Progress, Running, eventually};
use serde_json::Value;

use super::proxy::{self, Behaviour, MOTO, Moto, PROXY, element};
use crate::tools;

/// Contains the hosts' underlay addresses.
const VPC_CIDR: &str = "198.18.0.0/16";

/// moto is slow on a busy machine, and the proxy passes it one request at a time.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Starts every command line. The lab has no route out either.
const ISOLATED: [&str; 4] = ["env", "-i", "AWS_EC2_METADATA_DISABLED=true", "AWS_REGION=us-east-1"];

pub(super) struct Cloud {
    pub(super) vpc: String,
    /// An internet gateway, as the target of foreign routes.
    pub(super) gateway: String,
    interfaces: Vec<String>,
    /// The access key and secret of a moto user with the guide's IAM policy.
    pub(super) key: [String; 2],
    moto: Moto,
    behaviour: Arc<Mutex<Behaviour>>,
    _server: Running,
}

impl Cloud {
    pub(super) fn start(lab: &Lab) -> Self {
        let namespace = lab.fabric().namespace();
        namespace.exec(["ip", "link", "set", "lo", "up"]).unwrap();
        let (program, endpoint) = (tools::bin("moto").join("moto_server"), format!("AWS_ENDPOINT_URL=http://{MOTO}"));
        let variables =
            ["AWS_ACCESS_KEY_ID=dummy", "AWS_SECRET_ACCESS_KEY=dummy", "MOTO_EC2_LOAD_DEFAULT_AMIS=false", &endpoint];
        let (address, port) = MOTO.split_once(':').unwrap();
        let line =
            [&ISOLATED[..], &variables, &[program.to_str().unwrap(), "--host", address, "--port", port]].concat();
        let mut server = namespace.spawn(line, &lab.name().directory().join("moto.log")).unwrap();
        server.wait_for("Running on", TIMEOUT).unwrap();

        let moto = Moto(namespace.clone());
        let create = |form: &str, id| element(&moto.administer("ec2", form).unwrap(), id).unwrap().to_owned();
        let vpc = create(&format!("CreateVpc&CidrBlock={VPC_CIDR}"), "vpcId");
        let subnet = create(&format!("CreateSubnet&VpcId={vpc}&CidrBlock={VPC_CIDR}"), "subnetId");
        let interface = |host: &Host| {
            let [ipv4, ipv6] = host.underlay();
            let addresses = format!("PrivateIpAddress={ipv4}&Ipv6Addresses.1.Ipv6Address={ipv6}");
            create(&format!("CreateNetworkInterface&SubnetId={subnet}&{addresses}"), "networkInterfaceId")
        };
        let interfaces = lab.hosts().iter().map(interface).collect();
        let gateway = create("CreateInternetGateway", "internetGatewayId");
        let key = create_user(&moto, "node", Some(&policy_of_the_guide()));
        let cloud = Self { vpc, gateway, interfaces, key, moto, behaviour: Arc::default(), _server: server };
        for host in lab.hosts() {
            proxy::start(host, cloud.moto.clone(), Arc::clone(&cloud.behaviour));
            cloud.set_source_dest_check(host, false);
            set_key(host, &cloud.key);
        }
        cloud
    }

    pub(super) fn behaviour(&self) -> MutexGuard<'_, Behaviour> {
        self.behaviour.lock().unwrap()
    }

    pub(super) fn ec2(&self, form: &str) -> String {
        let _exclusive = self.behaviour();
        self.moto.administer("ec2", form).unwrap()
    }

    pub(super) fn user_without_permissions(&self) -> [String; 2] {
        let _exclusive = self.behaviour();
        create_user(&self.moto, "guest", None)
    }

    pub(super) fn interface(&self, host: &Host) -> &str {
        &self.interfaces[usize::from(host.number().get()) - 1]
    }

    pub(super) fn set_source_dest_check(&self, host: &Host, is_on: bool) {
        let id = self.interface(host);
        self.ec2(&format!("ModifyNetworkInterfaceAttribute&NetworkInterfaceId={id}&SourceDestCheck.Value={is_on}"));
    }

    pub(super) fn create_table(&self, vpc: &str) -> String {
        element(&self.ec2(&format!("CreateRouteTable&VpcId={vpc}")), "routeTableId").unwrap().to_owned()
    }

    pub(super) fn create_route(&self, table: &str, destination: &str, target: &str) {
        let kind = if target.starts_with("eni-") { "NetworkInterfaceId" } else { "GatewayId" };
        self.ec2(&format!("CreateRoute&RouteTableId={table}&DestinationCidrBlock={destination}&{kind}={target}"));
    }

    pub(super) fn delete_route(&self, table: &str, destination: &str) {
        self.ec2(&format!("DeleteRoute&RouteTableId={table}&DestinationCidrBlock={destination}"));
    }

    /// The target of each destination.
    pub(super) fn routes(&self, table: &str) -> BTreeMap<String, String> {
        let _exclusive = self.behaviour();
        self.moto.routes(table).unwrap()
    }

    pub(super) fn requests(&self, host: &Host, action: &str) -> usize {
        let is_match = |request: &&(u16, String)| request.0 == host.number().get() && request.1 == action;
        self.behaviour().requests.iter().filter(is_match).count()
    }

    /// Waits until each host has begun and finished a synchronisation, which reads up to three pages of tables.
    pub(super) fn wait_for_syncs(&self, hosts: &[&Host]) {
        let reads = |host: &&Host| self.requests(host, "DescribeRouteTables");
        let more = if self.behaviour().is_paged { 7 } else { 3 };
        for (host, before) in hosts.iter().zip(hosts.iter().map(reads).collect::<Vec<_>>()) {
            eventually(TIMEOUT, "further synchronisations", || {
                let count = reads(host) - before;
                Ok(if count >= more {
                    Progress::Done(())
                } else {
                    Progress::Missing(format!("{count} of {more} reads"))
                })
            })
            .unwrap();
        }
    }
}

/// The guide's policy for any resource, because moto matches only the actions of EC2 requests.
fn policy_of_the_guide() -> String {
    let guide = include_str!("../../../../../docs/guides/aws-vpc.md");
    let text = guide.split_once("```json").unwrap().1.split_once("```").unwrap().0;
    let mut policy: Value = serde_json::from_str(text).unwrap();
    policy["Statement"].as_array_mut().unwrap().iter_mut().for_each(|statement| statement["Resource"] = "*".into());
    policy.to_string()
}

fn create_user(moto: &Moto, name: &str, policy: Option<&str>) -> [String; 2] {
    let iam = |action: &str| moto.administer("iam", &format!("{action}&UserName={name}")).unwrap();
    iam("CreateUser");
    if let Some(policy) = policy {
        iam(&format!("PutUserPolicy&PolicyName=routes&PolicyDocument={policy}"));
    }
    let key = iam("CreateAccessKey");
    ["AccessKeyId", "SecretAccessKey"].map(|name| element(&key, name).unwrap().to_owned())
}

/// Writes the host's credentials file, as an editor on Windows would.
pub(super) fn set_key(host: &Host, [id, secret]: &[String; 2]) {
    let (path, new) = (host.directory().join("credentials"), host.directory().join("credentials.new"));
    fs::write(&new, format!("\u{feff}[default]\r\naws_access_key_id = {id}\r\naws_secret_access_key = {secret}\r\n"))
        .unwrap();
    fs::rename(new, path).unwrap();
}

/// `words` are separated by spaces.
fn command_line(host: &Host, words: &str) -> Vec<String> {
    let (directory, program) = (host.directory(), Binaries::find().unwrap().meshd.with_file_name("mesh-aws"));
    let own = [
        format!("AWS_ENDPOINT_URL=http://{PROXY}"),
        format!("AWS_SHARED_CREDENTIALS_FILE={}", directory.join("credentials").display()),
        format!("SSL_CERT_FILE={}", directory.join("trusted.pem").display()),
        format!("HOME={}", directory.display()),
        format!("MESH_AWS_SOCKET={}", host.socket().display()),
        format!("MESH_AWS_STATE_DIR={}", host.state().join("aws").display()),
        "MESH_AWS_INTERVAL=1s".to_owned(),
        program.display().to_string(),
    ];
    ISOLATED.into_iter().map(str::to_owned).chain(own).chain(words.split_whitespace().map(str::to_owned)).collect()
}

/// Starts `mesh-aws`.
pub(super) fn spawn(host: &Host, words: &str) -> Running {
    host.namespace().spawn(command_line(host, words), &host.directory().join("mesh-aws.log")).unwrap()
}

/// Runs `mesh-aws`, and returns its standard output and error.
#[track_caller]
pub(super) fn run(host: &Host, words: &str, code: i32) -> String {
    let Output { status, stdout, stderr } = host.namespace().output(command_line(host, words)).unwrap();
    let printed = String::from_utf8([stdout, stderr].concat()).unwrap();
    assert_eq!(status.code(), Some(code), "{words}: {printed}");
    printed
}
