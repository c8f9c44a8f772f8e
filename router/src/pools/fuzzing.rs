//! Entry points for fuzzing the records and requests of pools.

use meshwork_api::model::{DEFAULT_RANGE4, PoolRequest};
use meshwork_gossip::limits::MAX_VALUE;
use meshwork_ipam::Pools;
use meshwork_wire::frame;

use super::catalog::{Catalog, Definition};
use super::members::Members;
use super::plan::{Holders, Planner};
use super::resolve::Resolution;

/// Reads the bytes as a catalog, as a member record and as a request.
///
/// # Panics
/// If an accepted input breaks an invariant.
pub fn parse_pool_input(bytes: &[u8]) {
    let range = DEFAULT_RANGE4;
    let mut catalog = Catalog::decode(range, bytes).unwrap_or(Catalog::new(range));
    assert_eq!(Catalog::decode(range, &catalog.encode()).as_ref(), Ok(&catalog));
    let resolution = Resolution::new(range, &Pools::default(), &catalog);
    assert_eq!(resolution.active().count(), resolution.table.pools.iter().count());
    if let Ok(members) = frame::decode::<Members>(bytes, MAX_VALUE) {
        assert_eq!(frame::decode(&frame::encode(&members), MAX_VALUE), Ok(members));
    }
    let planner = Planner { range, catalog: &catalog, resolution: &resolution, holders: &Holders::default() };
    if let Ok(Ok(created)) = serde_json::from_slice::<PoolRequest>(bytes).map(|request| planner.create(&request)) {
        catalog.insert(created.clone());
        assert!(Resolution::new(range, &Pools::default(), &catalog).active().any(|pool| *pool == created));
    }
}

/// Valid inputs of each kind.
#[must_use]
pub fn pool_input_seeds() -> Vec<Vec<u8>> {
    let mut catalog = Catalog::new(DEFAULT_RANGE4);
    for (cidr, isolated) in DEFAULT_RANGE4.subnets(24).into_iter().flatten().zip([true, false, true]) {
        catalog.insert(Definition { name: "db".to_owned(), cidr, isolated });
    }
    catalog.remove(&Definition { name: "web".to_owned(), cidr: DEFAULT_RANGE4, isolated: false });
    vec![
        catalog.encode(),
        frame::encode(&(Some(vec![[10_u8, 40, 0, 1]]), vec![2_u16, 300], true)),
        br#"{"name":"db","cidr":"10.40.0.0/24","isolated":true}"#.to_vec(),
        br#"{"name":"web","prefix_length":28}"#.to_vec(),
    ]
}
