//! Reads what operators write in files and on command lines: YAML, addresses, sizes, durations and times.

pub mod addresses;
#[cfg(test)]
mod forms;
pub mod times;
pub mod tuning;
pub mod values;
pub mod yaml;
