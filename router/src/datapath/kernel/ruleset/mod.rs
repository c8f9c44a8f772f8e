//! Tests of the rules that all features add to the table `inet meshwork`.

mod tests;
