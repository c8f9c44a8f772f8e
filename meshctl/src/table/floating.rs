//! `meshctl ipam floating`.

use meshwork_api::model::{FloatingAddress, FloatingAddresses, FloatingPod};

use super::{Width, columns_for};
use crate::units::sanitize;

/// One line per address and declaring pod, followed by the problems.
pub(crate) fn floating(response: &FloatingAddresses, width: Width) -> String {
    if response.addresses.is_empty() {
        return "no pod declares a floating address; see `meshctl attach --floating-ip`\n".to_owned();
    }
    let row = |floating: &FloatingAddress, pod: &FloatingPod| {
        let role = if floating.holder.as_ref() == Some(pod) { "holder" } else { "standby" };
        [
            floating.address.to_string(),
            role.to_owned(),
            pod.pod.clone(),
            pod.node.nickname.clone(),
            pod.node.id.to_string(),
        ]
    };
    let rows = response.addresses.iter().flat_map(|floating| floating.pods.iter().map(move |pod| row(floating, pod)));
    let table = columns_for(width, ["ADDRESS", "ROLE", "POD", "NODE", "ID"], &["ID"], rows);
    let problems = response.addresses.iter().filter_map(|floating| floating.problem.as_deref());
    problems.fold(table, |text, problem| format!("{text}problem: {}\n", sanitize(problem)))
}
