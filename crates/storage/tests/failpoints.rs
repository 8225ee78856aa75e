//! Tests which gofail terms a failpoint accepts and how often the failpoint triggers. These tests
//! need the feature `failpoints`.

use std::time::Duration;

use kelson_storage::failpoint::{arm, arm_all, delay, disarm, hit, status};

#[test]
fn terms_are_parsed_or_refused() {
    let name = "defragBeforeCopy";
    for (text, millis) in
        [("sleep(20)", 20), ("sleep(\"150ms\")", 150), ("sleep(\"1s\")", 1000), (" sleep(0) ", 0)]
    {
        arm(name, text).unwrap_or_else(|error| panic!("{text}: {error}"));
        assert_eq!(delay(name), Some(Duration::from_millis(millis)), "{text}");
    }
    for text in ["panic", "panic(\"x\")"] {
        arm(name, text).unwrap_or_else(|error| panic!("{text}: {error}"));
        assert_eq!(status(name), Ok((text.to_owned(), 0)));
    }
    arm(name, "off").expect("it can be let be");
    assert_eq!(delay(name), None);
    for text in [
        "sleep(1s)",
        "sleep(\"1\")",
        "sleep(99999999999999999999)",
        "sleep(\"18446744073709551615s\")",
        "return(1)",
        "x*panic",
        "",
    ] {
        assert!(arm(name, text).is_err(), "{text}");
    }
    assert!(arm("nowhere", "panic").is_err());
}

#[test]
fn a_failpoint_acts_as_often_as_its_term_says() {
    arm_all(" beforeCommit = 2*sleep(0) ; ").expect("it is well formed");
    hit("beforeCommit");
    assert_eq!(delay("beforeCommit"), Some(Duration::ZERO));
    assert_eq!(delay("beforeCommit"), None);
    assert_eq!(status("beforeCommit"), Ok(("2*sleep(0)".to_owned(), 2)));
    disarm("beforeCommit").expect("it is armed");
    assert!(disarm("beforeCommit").is_err());
    assert_eq!(status("beforeCommit"), Ok((String::new(), 0)));
}
