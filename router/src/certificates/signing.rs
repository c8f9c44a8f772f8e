//! The changes that this node plans, and signs as an administrator or issuer.

use std::collections::BTreeSet;

use ipnet::IpNet;
use meshwork_api::trust::{ChangePlan, ChangeRequest, SignedDocument, TokenLimits, TrustChange};
use meshwork_credentials::grant::JoinSettings;
use meshwork_credentials::trust::{Digest, JoinRequest, Source, TrustError, Welcome, request_certificate, sign};
use meshwork_wire::PeerId;

use super::Certificates;
use super::report::planner;
use crate::membership::Mesh;
use crate::support::random;

impl Certificates {
    /// `POST /v1/trust/change`
    pub(crate) fn change(
        &self,
        mesh: &mut Mesh,
        request: ChangeRequest,
        networks: Vec<IpNet>,
    ) -> Result<ChangePlan, TrustError> {
        let (mut plan, mut id, is_recovery) =
            (ChangePlan::default(), [0; 16], matches!(request.change, TrustChange::Recover(_)));
        random::fill(&mut id);
        let mut planner =
            planner(mesh, request.signer.unwrap_or(mesh.me()), matches!(request.change, TrustChange::Enforce { .. }));
        planner.networks = networks;
        plan.statements = planner.change(request.change, &id)?;
        plan.cut_off = planner.cut_off(&plan.statements).into_iter().map(|node| mesh.peer_name(node)).collect();
        if request.signer.is_none() {
            if let Some(root) = plan.statements.first().filter(|_| is_recovery) {
                mesh.registry_mut().accept(Digest::of_statement(self.identity.peer_id(), root));
            }
            self.sign(mesh, &plan.statements)?;
        }
        Ok(plan)
    }

    /// Checks a joiner's request, and unless this is a trial, certifies it. Returns the answer.
    pub(crate) fn admit(
        &self,
        mesh: &mut Mesh,
        (subject, request, limits): &(PeerId, JoinRequest, TokenLimits),
        (settings, is_ephemeral): (JoinSettings, bool),
        is_trial: bool,
    ) -> Result<SignedDocument, TrustError> {
        let (claims, statements) = planner(mesh, mesh.me(), false).admit(limits, request)?;
        if !is_trial {
            self.sign(mesh, &statements)?;
        }
        let settings = JoinSettings { cluster: Some(claims.cluster), ..settings.with_ranges(&claims.ranges) };
        Ok(Welcome::sign(&self.identity, request, (settings, is_ephemeral), mesh.trust().registry().chain(*subject)))
    }

    pub(crate) fn request(&self, issuer: PeerId) -> SignedDocument {
        request_certificate(&self.identity, issuer)
    }

    /// A value that only this node knows; empty in an open mesh. Ed25519 signatures are deterministic.
    pub(crate) fn token_salt(&self, mesh: &Mesh) -> Vec<u8> {
        mesh.trust()
            .registry()
            .root()
            .map_or_else(Vec::new, |_| self.identity.sign(b"meshwork token salt v1").0.to_vec())
    }

    /// Signs this node's keyrings, if it is an administrator.
    pub(crate) fn endorse(&self, mesh: &mut Mesh, keyrings: BTreeSet<Digest>) {
        let statement = mesh.trust().registry().endorsement(mesh.me(), keyrings);
        if let Err(error) = self.sign(mesh, statement.as_slice()) {
            tracing::error!(%error, "failed to sign the rotated secrets, so other nodes will refuse them");
        }
    }

    fn sign(&self, mesh: &mut Mesh, statements: &[String]) -> Result<(), TrustError> {
        statements.iter().try_for_each(|text| mesh.registry_mut().insert(sign(&self.identity, text), Source::Operator))
    }
}
