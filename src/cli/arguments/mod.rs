//! The arguments that several commands share, and the files that they name.

pub(crate) mod address;
pub(crate) mod quantity;
pub(crate) mod selection;
pub(crate) mod settings;
pub(crate) mod text;
