//! Pool routes, and the part of a lease that concerns its pool.

use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use meshwork_api::model::{Done, Pool, PoolRemoval, PoolRequest, Pools};
use meshwork_ipam::{Lease, LeaseError, LeaseRequest};
use tokio::time::sleep;

use super::Services;
use super::errors::{ApiError, Body, Reply};
use crate::pools::PoolError;
use crate::store::{StoreError, WriteResult};

/// How long a lease waits for gossip to bring a pool that was just created on another node.
const UNKNOWN_POOL_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a starting node waits for its peers' pools and pods before it decides without them.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) async fn list(State(services): State<Services>) -> Reply<Pools> {
    Ok(Json(services.node.pools().await?))
}

pub(super) async fn create(State(services): State<Services>, Body(request): Body<PoolRequest>) -> Reply<Pool> {
    await_sync(&services).await?;
    let (pool, saved) = services.node.create_pool(request).await??;
    await_saved(saved).await.map(|()| Json(pool))
}

pub(super) async fn remove(State(services): State<Services>, Body(request): Body<PoolRemoval>) -> Reply<Done> {
    await_sync(&services).await?;
    await_saved(services.node.remove_pool(request).await??).await.map(|()| Json(Done {}))
}

async fn await_sync(services: &Services) -> Result<(), ApiError> {
    let deadline = Instant::now() + SYNC_TIMEOUT;
    while !services.node.has_synced_pods().await? && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn await_saved(saved: Option<WriteResult>) -> Result<(), ApiError> {
    let saved = match saved {
        Some(saved) => saved.await.unwrap_or(Err(StoreError::Gone)),
        None => Err(StoreError::Busy),
    };
    saved.map_err(|error| {
        let hint = "the change is in effect, but only other nodes have stored it";
        ApiError::new(StatusCode::INSUFFICIENT_STORAGE, "storage", format!("failed to save the pools: {error}"), hint)
    })
}

/// Leases an address, and waits for a pool that this node does not know yet.
pub(super) async fn lease(services: &Services, request: LeaseRequest, timeout: Duration) -> Result<Lease, LeaseError> {
    let started = Instant::now();
    loop {
        match services.allocator.lease(request.clone(), timeout.saturating_sub(started.elapsed())).await {
            Err(LeaseError::UnknownPool { .. }) if started.elapsed() < UNKNOWN_POOL_TIMEOUT => {
                sleep(POLL_INTERVAL).await;
            }
            Ok(lease) => return check_isolated(services, &request, lease),
            error => return error,
        }
    }
}

/// A repeated request finds a lease that may be older than the pool around its address, and therefore not isolated.
fn check_isolated(services: &Services, request: &LeaseRequest, lease: Lease) -> Result<Lease, LeaseError> {
    let pools = services.allocator.local_pools();
    let (Some(pool), Some(held)) = (&request.pool, lease.ipv4()) else { return Ok(lease) };
    let named = || pools.iter().filter(|local| local.name == *pool && local.cidr.contains(&held));
    if named().any(|local| local.is_active) && !named().any(|local| local.members.contains_key(&lease.name)) {
        return Err(LeaseError::SandboxHoldsOutside { pool: pool.clone(), sandbox: lease.name.sandbox, held });
    }
    Ok(lease)
}

/// Installs the isolation of a lease that is never confirmed, because another plugin creates its link.
pub(super) async fn isolate_unlinked(services: &Services, lease: &Lease) -> Result<(), ApiError> {
    let is_isolated = || services.allocator.local_pools().iter().any(|pool| pool.members.contains_key(&lease.name));
    if lease.origin.address_only && is_isolated() {
        services.node.apply_isolation().await??;
    }
    Ok(())
}

impl From<PoolError> for ApiError {
    fn from(error: PoolError) -> Self {
        let (status, code) = match error {
            PoolError::Invalid(_) | PoolError::PrefixLength { .. } => (StatusCode::BAD_REQUEST, "bad_request"),
            PoolError::Exists(_) => (StatusCode::CONFLICT, "pool_exists"),
            PoolError::Overlap { .. } | PoolError::Leased { .. } => (StatusCode::CONFLICT, "pool_overlap"),
            PoolError::NoRoom { .. } | PoolError::TooMany(_) | PoolError::OlderPeer(_) => {
                (StatusCode::CONFLICT, "pool_limit")
            }
            PoolError::Unknown(_) => (StatusCode::NOT_FOUND, "unknown_pool"),
            PoolError::Flag(_) => (StatusCode::CONFLICT, "pool_is_flag"),
            PoolError::InUse { .. } => (StatusCode::CONFLICT, "pool_in_use"),
        };
        Self::new(status, code, error.to_string(), "")
    }
}
