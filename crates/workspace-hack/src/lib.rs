//! Cargo compiles a dependency once for each set of features, and that set depends on the selected
//! packages. Every crate has this one as a dev-dependency, so all tests share one build, and no
//! feature for tests reaches a release. `cargo xtask ci features` names what the manifest lacks.
