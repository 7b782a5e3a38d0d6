//! Single segments and their indexes.

mod corruption;
mod indexes;
mod recovery;
