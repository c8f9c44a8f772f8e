//! The machines around the daemons: uplinks, host firewalls, the gateways' LAN and the outside.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, Mutex};

use super::history::lock;
use super::plan::{Family, Feature, Firewall, HUBS, Plan, Uplink};
use super::schedule::Action;
use super::workload::PORT;
use crate::error::Result;
use crate::net::{cloud, nat};
use crate::{Lab, Link, Namespace, Nat};

pub(super) const LAN_PREFIXES: &str = "203.0.113.0/24,2001:db8:1::/64";
pub(super) const LAN_SERVER: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(203, 0, 113, 99)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, 0x99))];
pub(super) const OUTSIDE_SERVER: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 80)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 2, 0, 0, 0, 0, 0x80))];

const DISK_MEBIBYTES: u64 = 16;

pub(super) struct Network {
    plan: Arc<Plan>,
    pub(super) lab: Lab,
    pub(super) lan: Namespace,
    /// The fabric's extra routes with their gateways, which a change of a link removes. The lock also serialises those changes.
    routes: Mutex<BTreeMap<String, IpAddr>>,
}

pub(super) fn sh(place: &Namespace, script: &str) -> Result<String> {
    place.exec(["sh", "-ec", script])
}

impl Network {
    pub(super) fn create(name: &str, plan: &Arc<Plan>) -> Result<Self> {
        let mut builder = Lab::build(name)?.hosts(*plan.numbers().end());
        for number in plan.numbers() {
            builder = builder.begins(number, &[]).link(number, Link { mtu: plan.host(number).mtu, ..Link::default() });
            builder = super::node::configure(builder, name, plan, number)?;
            builder = match plan.host(number).uplink {
                Uplink::Public | Uplink::WithoutUdp => builder,
                Uplink::Cloud => builder.cloud(number),
                Uplink::FullCone => builder.nat(number, Nat::FullCone),
                Uplink::Restricted => builder.nat(number, Nat::Restricted),
                Uplink::PortRestricted => builder.nat(number, Nat::PortRestricted),
                Uplink::Symmetric => builder.nat(number, Nat::Symmetric),
            };
        }
        let lab = builder.without_daemons()?;
        let lan = Namespace::create(lab.name().namespace_prefix() + "lan")?;
        sh(&lan, &format!("ip link add lan address 02:00:00:00:00:99 type bridge; {}", lan_script(99)))?;
        let [v4, v6] = OUTSIDE_SERVER;
        sh(
            lab.fabric().namespace(),
            &format!("ip link set lo up; ip address add {v4} dev lo; ip address add {v6} dev lo"),
        )?;
        let network = Self { plan: Arc::clone(plan), lab, lan, routes: Mutex::default() };
        for number in plan.numbers() {
            if plan.host(number).uplink == Uplink::WithoutUdp {
                network.lab.set_udp_blocked(number, true)?;
            }
            let mut steps = plan.steps.iter().filter(|step| step.host == number);
            if steps.any(|step| matches!(step.action, Action::FullDisk | Action::ReadOnlyDisk | Action::PowerCut)) {
                network.lab.host(number).give_disk(DISK_MEBIBYTES)?;
            }
            network.boot(number)?;
        }
        Ok(network)
    }

    pub(super) fn sh(&self, number: u16, script: &str) -> Result<()> {
        sh(self.lab.host(number).namespace(), script).map(drop)
    }

    fn is_gateway(&self, number: u16) -> bool {
        self.plan.has(Feature::SubnetRoutes) && HUBS.contains(&number)
    }

    /// Discards the host's kernel state, and leaves it without a link until [`Self::boot`].
    pub(super) fn power_off(&self, number: u16) -> Result<()> {
        if self.is_gateway(number) {
            self.sh(number, "ip link delete lan")?;
        }
        self.change_links(|_| self.lab.reboot(number))?;
        self.sh(number, "ip link set eth0 down")
    }

    pub(super) fn boot(&self, number: u16) -> Result<()> {
        self.raise_uplink(number)?;
        if self.is_gateway(number) {
            let (mac, lan) = (format!("02:00:00:00:00:{number:02}"), self.lan.name());
            self.sh(number, &format!("ip link add lan address {mac} type veth peer h{number} netns {lan}"))?;
            // The gateways must not reach each other here, out of reach of the capture and of partitions.
            sh(&self.lan, &format!("ip link set h{number} up master lan; bridge link set dev h{number} isolated on"))?;
            self.raise_lan(number)?;
        }
        self.load_firewall(number)
    }

    /// Configures the uplink as a network manager does, since taking it down removes routes and IPv6 addresses.
    pub(super) fn raise_uplink(&self, number: u16) -> Result<()> {
        let host = self.lab.host(number).number();
        let gateway = match self.plan.host(number).uplink {
            Uplink::Public | Uplink::WithoutUdp => host.gateway4(),
            Uplink::Cloud => cloud::subnet(host).gateway,
            _ => nat::HOME.gateway,
        };
        let v4 = format!("ip route replace default via {gateway}");
        let v6 = format!(
            "ip address replace {}/64 dev eth0 nodad; ip route replace default via {}",
            host.address6(),
            host.gateway6()
        );
        let script = match self.plan.underlay_of(number) {
            Family::Dual => format!("{v4}; {v6}"),
            Family::Ipv4 => format!("{v4}; ip -6 route flush default; ip -6 address flush dev eth0 scope global"),
            Family::Ipv6 => format!("{v6}; ip -4 address flush dev eth0"),
        };
        self.sh(number, &format!("ip link set eth0 up; {script}"))
    }

    pub(super) fn raise_lan(&self, number: u16) -> Result<()> {
        self.sh(number, &lan_script(number))
    }

    /// Opens only what the manual asks for, ICMP and the host's own server.
    pub(super) fn load_firewall(&self, number: u16) -> Result<()> {
        let backend = match self.plan.host(number).firewall {
            None => return Ok(()),
            Some(Firewall::IptablesNft) => "nft",
            Some(Firewall::IptablesLegacy) => "legacy",
        };
        for (program, icmp) in [("iptables", "icmp"), ("ip6tables", "ipv6-icmp")] {
            let script = format!(
                "{program}-{backend}-restore --wait <<END
*filter
:INPUT DROP
:FORWARD DROP
-A INPUT -i lo -j ACCEPT
-A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
-A INPUT -p {icmp} -j ACCEPT
-A INPUT -p udp --dport 6783:6784 -j ACCEPT
-A INPUT -p tcp --dport {PORT} -j ACCEPT
COMMIT
END"
            );
            self.sh(number, &script)?;
        }
        Ok(())
    }

    /// Sets the conditions of a link, and keeps its MTU.
    pub(super) fn impair(&self, number: u16, link: Link) -> Result<()> {
        self.change_links(|_| self.lab.link(number, &Link { mtu: self.plan.host(number).mtu, ..link }))
    }

    pub(super) fn change_address(&self, number: u16) -> Result<()> {
        let host = self.lab.host(number);
        if self.plan.host(number).uplink != Uplink::Cloud {
            return host.outermost().exec(["conntrack", "--flush"]).map(drop);
        }
        self.change_links(|routes| {
            routes.insert(self.lab.change_public_address(number)?.to_string(), host.underlay()[0]);
            Ok(())
        })
    }

    pub(super) fn add_route(&self, prefix: String, gateway: IpAddr) -> Result<()> {
        self.change_links(|routes| {
            routes.insert(prefix, gateway);
            Ok(())
        })
    }

    fn change_links(&self, change: impl FnOnce(&mut BTreeMap<String, IpAddr>) -> Result<()>) -> Result<()> {
        let mut routes = lock(&self.routes);
        change(&mut routes)?;
        let commands = routes.iter().map(|(prefix, gateway)| format!("ip route replace {prefix} via {gateway}\n"));
        sh(self.lab.fabric().namespace(), &String::from_iter(commands)).map(drop)
    }
}

fn lan_script(number: u16) -> String {
    format!(
        "ip link set lan up; ip address replace 203.0.113.{number}/24 dev lan; \
         ip address replace 2001:db8:1::{number}/64 dev lan nodad"
    )
}
