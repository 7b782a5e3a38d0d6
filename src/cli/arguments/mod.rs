//! The arguments that several commands share.

pub(crate) mod address;
pub(crate) mod duration;
pub(crate) mod selection;
pub(crate) mod settings;
