//! Graph-level simulation of neighbour selection with 11 to 5,000 nodes.

mod graph;
mod properties;
mod world;
