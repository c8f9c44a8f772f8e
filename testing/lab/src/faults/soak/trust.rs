//! What the operator of a locked mesh does. Its administrators are a key file and only one node, so that certificates confine all
//! other nodes.

use meshwork_credentials::redeem::{STATE_VARIABLE, SUBCOMMAND};

use super::history::lock;
use super::network::LAN_PREFIXES;
use super::node::Node;
use super::plan::{Feature, HUBS};
use super::run::Run;
use crate::Binaries;
use crate::error::Result;

impl<'a> Run<'a> {
    pub(super) fn lock_meshes(&self) -> Result<()> {
        for number in [1].into_iter().chain(self.plan.numbers().find(|number| self.plan.is_separate(*number))) {
            let (host, key) = (self.node(number).host, self.key(number));
            self.recorder.log(format_args!("h{number} locks its mesh"));
            host.meshctl(&["trust", "enable", "--admin", host.meshctl(&["trust", "keygen", &key])?.trim()])?;
            // Traces start on every host.
            for member in self.plan.numbers().filter(|other| self.plan.share_mesh(Some(number), Some(*other))) {
                host.meshctl(&["trust", "certify", &format!("h{member}"), "--role", "inspect"])?;
            }
            host.meshctl(&["trust", "enforce"])?;
            lock(&self.administrators).push(number);
        }
        Ok(())
    }

    /// The key file of a host's mesh. It is on no host's disk, so that it survives all faults.
    fn key(&self, number: u16) -> String {
        let file = if self.plan.is_separate(number) { "second.key" } else { "first.key" };
        self.network.lab.name().directory().join(file).display().to_string()
    }

    /// The node that may rotate and revoke in the mesh of `node`. In an open mesh, that is `node` itself.
    pub(super) fn administrator_for(&self, node: &Node<'_>) -> &Node<'a> {
        let is_own = |other: &u16| self.plan.share_mesh(Some(node.number()), Some(*other));
        self.node(lock(&self.administrators).iter().copied().find(is_own).unwrap_or(node.number()))
    }

    /// If the departing host is an administrator, `successor` takes its place.
    pub(super) fn hand_over(&self, number: u16, id: &str, successor: &Node<'_>) -> Result<()> {
        let Some(index) = lock(&self.administrators).iter().position(|it| *it == number) else { return Ok(()) };
        successor.host.meshctl(&["trust", "admin", "add", &successor.id()?, "--key", &self.key(number)])?;
        // An attempt that failed on a full disk has still taken effect.
        if successor.get("/v1/trust")?["administrators"].to_string().contains(id) {
            successor.host.meshctl(&["trust", "admin", "remove", id])?;
        }
        lock(&self.administrators)[index] = successor.number();
        Ok(())
    }

    /// Runs the part of `meshctl join` that obtains the certificate. The rest would install a service.
    pub(super) fn join_with_token(&self, node: &Node<'_>) -> Result<()> {
        // An issuer holds only a few tokens, so those of failed attempts must expire soon.
        let command = ["token", "create", "--ttl", "30s", "--uses", "1", "--address", &node.targets().join(",")];
        let token = self.grant(self.administrator_for(node), &command, node)?;
        // The 16 bytes before the token matter only in an open mesh.
        let script = format!(r#"printf %016d%s 0 "$2" | {STATE_VARIABLE}="$1" "$0" {SUBCOMMAND}"#);
        let (meshd, state) = (Binaries::find()?.meshd, node.host.state());
        node.host
            .exec(["sh", "-c", &script, &meshd.to_string_lossy(), &state.to_string_lossy(), token.trim()])
            .map(drop)
    }

    /// Certifies a running machine that has only the secret.
    pub(super) fn certify(&self, node: &Node<'_>, sponsor: &Node<'_>) -> Result<()> {
        let command = ["trust", "certify", &node.id()?, "--range", node.ranges(), "--key", &self.key(node.number())];
        self.grant(sponsor, &command, node).map(drop)
    }

    /// Runs a command on `issuer`, with the options for the certificate of `node`.
    fn grant(&self, issuer: &Node<'_>, command: &[&str], node: &Node<'_>) -> Result<String> {
        let is_gateway = self.plan.has(Feature::SubnetRoutes) && HUBS.contains(&node.number());
        let (name, routes) = (node.host.number().to_string(), if is_gateway { LAN_PREFIXES } else { "" });
        let claims = ["--name", &name, "--cluster", node.cluster(), "--role", "inspect", "--route", routes];
        issuer.host.meshctl(&[command, &claims].concat())
    }
}
