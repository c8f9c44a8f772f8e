//! Keeps AWS VPC route tables in step with the ownership of address blocks.

fn main() {}
