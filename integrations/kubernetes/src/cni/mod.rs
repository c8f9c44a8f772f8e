//! Other CNI software on the node: the [`plugins`] that are chained, the [`standard`] ones that we supply, and configurations
//! that take [`precedence`].

mod plugins;
mod precedence;
pub(crate) mod standard;

pub(crate) use plugins::{CHAINED, Plugins};
pub(crate) use precedence::{conflict, main_plugin_type, read};
