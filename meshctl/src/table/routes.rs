//! `meshctl route list`.

use meshwork_api::model::{RouteAdvertiser, SubnetRoute, SubnetRoutes};

use super::{Width, columns_for, variant_name};
use crate::units::sanitize;

/// One line per route and advertiser, followed by the problems.
pub(crate) fn routes(response: &SubnetRoutes, width: Width) -> String {
    let row = |route: &SubnetRoute, advertiser: &RouteAdvertiser| {
        [
            route.prefix.to_string(),
            variant_name(&route.state),
            advertiser.peer.nickname.clone(),
            advertiser.peer.id.to_string(),
            advertiser.cluster.clone(),
            variant_name(&advertiser.state),
            if advertiser.keeps_source { "no" } else { "yes" }.to_owned(),
            advertiser.reason.clone(),
        ]
    };
    let rows = response.routes.iter().flat_map(|route| route.advertisers.iter().map(move |it| row(route, it)));
    let header = ["ROUTE", "STATE", "ADVERTISER", "ID", "CLUSTER", "ROLE", "SNAT", "REASON"];
    let table = match response.routes.is_empty() {
        true => "no member advertises a route; see `meshd --advertise-route`\n".to_owned(),
        false => columns_for(width, header, &["ID"], rows),
    };
    response.problems.iter().fold(table, |text, problem| format!("{text}problem: {}\n", sanitize(problem)))
}

#[cfg(test)]
mod tests {
    use meshwork_api::model::{API_VERSION, AdvertiserState, PeerName, RouteState};
    use meshwork_wire::PeerId;

    use super::*;

    #[test]
    fn a_peers_text_cannot_control_the_terminal() {
        let peer = PeerName { id: PeerId([1; 16]), nickname: "gw\u{1b}[2J".to_owned() };
        let (cluster, reason) = ("east".to_owned(), "not accepted".to_owned());
        let advertiser = RouteAdvertiser { peer, cluster, state: AdvertiserState::Unused, keeps_source: false, reason };
        let prefix = "10.1.0.0/16".parse().unwrap();
        let route = SubnetRoute { prefix, state: RouteState::Unused, active: None, advertisers: vec![advertiser] };
        let problems = vec!["down\u{1b}[2J".to_owned()];
        let response = SubnetRoutes { api: API_VERSION, accepted: vec![], routes: vec![route], problems, failovers: 0 };
        let text = routes(&response, Width::Normal);
        assert!(
            text.contains("not accepted") && text.contains("\nproblem: down") && !text.contains('\u{1b}'),
            "{text}"
        );
    }
}
