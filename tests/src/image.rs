//! File system images that can lose power (`kelson-image`), wrapped for tests: each lies in a
//! temporary directory, and every failure panics. Also contains the common part of all power-loss
//! tests.

use std::path::PathBuf;

pub use kelson_image::Kind;

/// A mounted image; unmounted and deleted when dropped.
pub struct Image {
    // Declared before the directory, so that the image is unmounted before the directory is
    // deleted.
    image: kelson_image::Image,
    _dir: tempfile::TempDir,
}

impl Image {
    /// Creates and mounts an image of `megabytes` MB.
    pub fn new(kind: Kind, megabytes: u64) -> Image {
        assert!(rustix::process::geteuid().is_root(), "this test mounts a disk: run it as root");
        let dir = tempfile::Builder::new().prefix("kelson-image-").tempdir().expect("temp dir");
        let image = kelson_image::Image::create(dir.path(), kind, megabytes);
        Image { image: image.expect("make and mount an image"), _dir: dir }
    }

    /// Directory where the file system is mounted.
    pub fn mount_point(&self) -> PathBuf {
        self.image.mount_point()
    }

    /// Mounts the image again, which replays the journal as after a power cut.
    pub fn mount(&mut self) {
        self.image.mount().expect("mount the image again");
    }

    /// Cuts the power: every later write fails, and data that was not synced is lost.
    pub fn cut_power(&self) {
        self.image.cut_power().expect("cut the power");
    }

    /// Unmounts the image. No process may have files open on it.
    pub fn unmount(&mut self) {
        self.image.unmount().expect("unmount the image");
    }
}

/// Number of power cuts in a test: `KELSON_POWER_ROUNDS`, or `usual` if that is not set.
pub fn rounds(usual: u64) -> u64 {
    std::env::var("KELSON_POWER_ROUNDS")
        .map_or(usual, |text| text.parse().expect("KELSON_POWER_ROUNDS is a number"))
}

/// Runs a power-loss test, which must find no violation. `test` receives the server flags to use
/// and returns the number of acknowledged writes, or the first violation.
pub fn nothing_is_lost(kind: Kind, test: impl FnOnce(&[String]) -> Result<usize, String>) {
    // Frequent checkpoints make it likely that a power cut interrupts one.
    let acknowledged = test(&["--backend-batch-interval=50ms".to_owned()]).expect("no violation");
    println!("{kind:?}: {acknowledged} acknowledged writes, all there");
    assert!(acknowledged > 100, "only {acknowledged} writes were acknowledged");
}

/// Like [`nothing_is_lost`], but without fsync: the test must report a violation. This proves that
/// the power cuts take unsynced data. Often the violation is that the member refuses to start. A
/// test in `bad_disk` therefore proves separately that the ledger finds lost writes.
pub fn losses_are_found(test: impl FnOnce(&[String]) -> Result<usize, String>) {
    let verdict = test(&["--unsafe-no-fsync".to_owned()]);
    let violation = verdict.expect_err("losing unsynced writes went unnoticed");
    println!("found as it should be: {violation}");
}
