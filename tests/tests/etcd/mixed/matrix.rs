//! A cluster of each origin is migrated and rolled back. `cargo xtask migrations` runs these tests with
//! each usual release of etcd.

use kelson_tests::migration::{self, Etcd, Origin, Outcome};

/// Kelson refuses a release that it does not know.
fn migrates(origin: Origin) {
    let etcd = Etcd::at(&super::etcd("3.7"));
    let earlier = std::env::var_os("KELSON_EARLIER_ETCD").map(|path| Etcd::at(path.as_ref()));
    let outcome = migration::run(&etcd, origin, earlier.as_ref());
    let is_known = ["3.4", "3.5", "3.6", "3.7"].contains(&etcd.release.as_str());
    assert_eq!(outcome == Outcome::Migrated, is_known, "{outcome:?}");
}

macro_rules! origins {
    ($($name:ident: $origin:ident),*) => {$(
        #[test]
        #[ignore = "`cargo xtask migrations` runs it"]
        fn $name() {
            migrates(Origin::$origin);
        }
    )*};
}

origins! {
    static_bootstrap: Static, learners: Learners, replaced: Replaced, restored: Restored, forced: Forced,
    upgraded: Upgraded, wal_dir: WalDir
}
