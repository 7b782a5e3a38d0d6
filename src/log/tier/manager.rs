//! Runs an uploader for each tiered partition that this node leads.
