//! The simulation with an attacker that has the mesh secret and a certificate.

use meshwork_api::trust::{ChangeRequest, TrustChange};
use serde_json::{Value, json};

use super::*;
use crate::certificates::Certificates;
use crate::ipam::owners::Owners;
use crate::policy::labels::Labels;
use crate::policy::mesh_pods;

impl World {
    /// `h1` is the administrator, and the attacker has these claims beside its name, cluster and range.
    fn locked(claims: Value, enforces: bool) -> Self {
        let mut world = Self::new(MESH, true);
        world.sign(TrustChange::Enable { administrators: Vec::new(), edge_range: None, without_members: false });
        world.sign(serde_json::from_value(json!({ "certify": { "peer": "h5", "claims": claims } })).unwrap());
        if enforces {
            world.sign(TrustChange::Enforce { force: true });
        }
        world
    }

    fn sign(&mut self, change: TrustChange) {
        let (now, mesh) = (self.net.now, &mut self.net.mesh);
        Certificates::new(now, mesh, identity(1)).change(mesh, ChangeRequest::new(change, None), Vec::new()).unwrap();
        mesh.update_revoked();
        mesh.set_secrets(now, mesh.trust().secrets().clone());
        self.settle(2);
    }

    /// Adds what only a certificate confines.
    fn outside_shop(&self) -> Aspects {
        let (mesh, gossip) = (&self.net.mesh, self.net.mesh.gossip());
        let pods = mesh_pods::of_node(
            mesh,
            &Labels::new(self.net.now),
            &Owners::default(),
            &Default::default(),
            &[],
            |_| Vec::new(),
            id(5),
        )
        .pods;
        let has_routes = gossip.entries::<Advertisements>().any(|(.., it)| !it.prefixes.is_empty())
            || gossip.entries::<RouteSites>().any(|(.., it)| !it.prefixes.is_empty());
        let found = [
            ("nickname", mesh.record(id(5)).is_some_and(|it| it.nickname != "h5") && mesh.is_active(id(5))),
            ("pods", pods.iter().any(|it| it.pod.namespace != "shop")),
            ("namespace labels", gossip.entries::<PodLabels>().any(|(.., it)| !it.namespace.is_empty())),
            ("records", gossip.entries_of::<Names>(id(5)).any(|(name, _)| name != "db.shop")),
            ("exports", gossip.entries::<Services>().any(|(_, key, _)| key.namespace != "shop")),
            ("properties", gossip.entries::<ExportProperties>().any(|(_, key, _)| key.namespace != "shop")),
            ("routes", has_routes),
            ("cluster revocations", gossip.entries::<Revocations>().next().is_some()),
            ("health", !faults::all(self.net.now, mesh, &[]).is_empty()),
        ];
        assert!(pods.iter().all(|it| it.pod.labels["certified.meshwork/site"] == "store"));
        self.outside_b().into_iter().chain(found.map(|(aspect, is_found)| (aspect, is_found.to_string()))).collect()
    }
}

fn shop() -> Value {
    json!({ "namespaces": ["shop"], "labels": { "site": "store" } })
}

#[test]
fn a_certified_node_changes_nothing_outside_its_certificate() {
    for seed in 0..6 {
        let mut world = World::locked(shop(), true);
        let before = world.outside_shop();
        assert_eq!(world.attack_and_compare(seed, World::outside_shop), BTreeSet::new(), "seed {seed}");
        assert!(world.net.mesh.is_active(id(5)) && world.lease("later"), "seed {seed}");
        world.sign(TrustChange::Revoke(vec!["h5".to_owned()]));
        assert!(!world.net.mesh.is_active(id(5)));
        assert_eq!(
            differences(&before, &world.outside_shop()),
            ["disk", "holders"].into(),
            "only the new lease, seed {seed}"
        );
    }
}

/// The positive control of the test above.
#[test]
fn audit_mode_refuses_nothing_and_reports_the_excess() {
    let (mut changed, mut reported) = (BTreeSet::new(), BTreeSet::new());
    for seed in 0..6 {
        let mut world = World::locked(shop(), false);
        changed.extend(world.attack_and_compare(seed, World::outside_shop));
        reported.extend(exceeded_stores(&world.net.mesh, id(5)));
    }
    let unaffected = World::locked(shop(), false).outside_shop().into_keys().filter(|aspect| !changed.contains(aspect));
    assert_eq!((Vec::from_iter(unaffected), reported.len()), (vec!["IPv6 prefixes", "revocations"], 6));
}

#[test]
fn a_certificate_for_all_namespaces_still_confines_addresses_and_administration() {
    for seed in 0..3 {
        let changed = World::locked(json!({}), true).changes_by_attack(seed);
        // Its pool members and host addresses are readable, and count only in its own range and cluster.
        assert!(changed.is_subset(&["names", "pools", "host routes"].into()), "seed {seed}: {changed:?}");
    }
}

#[test]
fn each_method_needs_its_role() {
    let served = |roles: &[&str]| {
        let world = World::locked(json!({ "namespaces": ["shop"], "roles": roles }), true);
        let rows =
            METHODS.iter().filter(|(_, access, privilege)| world.net.mesh.gossip().allows(id(5), *access, *privilege));
        Vec::from_iter(rows.map(|(MethodName::Plain(name) | MethodName::Diagnostic(name), ..)| *name))
    };
    assert_eq!(served(&[]), ["netcheck", "token.certify"]);
    assert_eq!(served(&["issue", "pools"])[2..], ["token.limits"]);
    let inspecting = served(&["inspect"]);
    assert!(
        inspecting.len() == 15 && inspecting[2..].iter().all(|name| callers_of(name).unwrap().diagnostic.is_some())
    );
}
