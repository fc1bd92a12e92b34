//! Tells the programs whether they are optimized (`src/profile.rs`).

// `Cargo.toml` names this crate only for its feature.
use cc as _;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(optimized)");
    if !matches!(std::env::var("OPT_LEVEL").as_deref(), Ok("0" | "1")) {
        println!("cargo::rustc-cfg=optimized");
    }
}
