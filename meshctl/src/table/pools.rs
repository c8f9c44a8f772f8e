//! `meshctl pool list`.

use meshwork_api::model::{Pool, Pools};

use super::{Width, columns, variant_name};
use crate::units::sanitize;

/// One line per definition, followed by the problems.
pub(crate) fn pools(response: &Pools, _: Width) -> String {
    let row = |pool: &Pool| {
        [
            pool.name.clone(),
            pool.cidr.to_string(),
            if pool.isolated { "yes" } else { "no" }.to_owned(),
            format!("{}/{}", pool.used, pool.size),
            variant_name(&pool.source),
            variant_name(&pool.state),
        ]
    };
    let table = match response.pools.is_empty() {
        true => "there are no pools; see `meshctl pool create`\n".to_owned(),
        false => columns(["NAME", "CIDR", "ISOLATED", "USED", "SOURCE", "STATE"], response.pools.iter().map(row)),
    };
    response.problems.iter().fold(table, |text, problem| format!("{text}problem: {}\n", sanitize(problem)))
}
