//! The simulations share one binary, because each would optimise the generic protocol code again.

mod addresses;
mod chosen;
mod clusters;
mod hostile;
mod hubs;
mod losses;
mod mesh;
mod neighbours;
mod schedules;
