//! Tests the names of the empty marker files in a data directory. Every later version must
//! interpret these names in the same way.

use kelson_storage::{DataDir, Fence};

#[test]
fn the_names_of_marks_keep_their_meaning() {
    let temp = tempfile::tempdir().expect("a directory");
    let dir = DataDir::open(temp.path()).expect("opened");
    assert!(!dir.began_empty().expect("read") && !dir.is_recovering().expect("read"));
    for name in
        ["began-empty", "recovering", "fenced-a-emptied", "fenced-b-reverted", "fenced-c-diverged"]
    {
        std::fs::write(temp.path().join("member").join(name), "").expect("written");
    }
    assert!(dir.began_empty().expect("read") && dir.is_recovering().expect("read"));
    let fences = [0xa, 0xb, 0xc, 0xd].map(|member| dir.fence(member).expect("read"));
    assert_eq!(fences, [Some(Fence::Emptied), Some(Fence::Reverted), Some(Fence::Diverged), None]);
}
