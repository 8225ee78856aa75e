//! Tests of the translation of etcd's requests into commands.

use kelson_api::authpb::UserAddOptions;
use kelson_api::etcdserverpb::*;

use super::*;

fn payload(
    translator: &mut RequestTranslator,
    index: u64,
    request: &EtcdRequest,
) -> Result<EtcdPayload, TranslateError> {
    let kind = NORMAL;
    let data = request.encode_to_vec();
    translator.translate(7, &RaftEntry { kind, term: 3, index, data })
}

fn read(request: &EtcdRequest) -> Command {
    let read = payload(&mut RequestTranslator::with_cheap_hashes(), 1, request);
    command_in(read)
}

fn command_in(read: Result<EtcdPayload, TranslateError>) -> Command {
    let Ok(EtcdPayload::Commands(batch)) = read else { panic!("no command: {read:?}") };
    let mut commands = Batch::decode(batch).expect("a batch").commands;
    assert_eq!(commands.len(), 1);
    commands.remove(0)
}

fn of(user: &str, auth_revision: u64) -> Option<RequestHeader> {
    Some(RequestHeader { id: 0, user: user.to_owned(), auth_revision })
}

fn auth_info(user: &str, auth_revision: u64) -> Option<AuthInfo> {
    Some(AuthInfo { user: user.to_owned(), auth_revision })
}

#[test]
fn commands_that_etcd_checks_carry_their_user() {
    let name = || "x".to_owned();
    let requests = [
        EtcdRequest { put: Some(PutRequest::default()), ..EtcdRequest::default() },
        EtcdRequest { delete_range: Some(DeleteRangeRequest::default()), ..EtcdRequest::default() },
        EtcdRequest { txn: Some(Default::default()), ..EtcdRequest::default() },
        EtcdRequest { lease_revoke: Some(LeaseRevokeRequest { id: 4 }), ..EtcdRequest::default() },
        EtcdRequest { auth_enable: Some(AuthEnableRequest {}), ..EtcdRequest::default() },
        EtcdRequest { auth_disable: Some(AuthDisableRequest {}), ..EtcdRequest::default() },
        EtcdRequest { user_add: Some(AuthUserAddRequest::default()), ..EtcdRequest::default() },
        EtcdRequest {
            user_delete: Some(AuthUserDeleteRequest { name: name() }),
            ..EtcdRequest::default()
        },
        EtcdRequest {
            user_change_password: Some(AuthUserChangePasswordRequest::default()),
            ..EtcdRequest::default()
        },
        EtcdRequest {
            user_grant_role: Some(AuthUserGrantRoleRequest { user: name(), role: name() }),
            ..EtcdRequest::default()
        },
        EtcdRequest {
            user_revoke_role: Some(AuthUserRevokeRoleRequest { name: name(), role: name() }),
            ..EtcdRequest::default()
        },
        EtcdRequest {
            role_add: Some(AuthRoleAddRequest { name: name() }),
            ..EtcdRequest::default()
        },
        EtcdRequest {
            role_delete: Some(AuthRoleDeleteRequest { role: name() }),
            ..EtcdRequest::default()
        },
        EtcdRequest {
            role_grant_permission: Some(AuthRoleGrantPermissionRequest::default()),
            ..EtcdRequest::default()
        },
        EtcdRequest {
            role_revoke_permission: Some(AuthRoleRevokePermissionRequest::default()),
            ..EtcdRequest::default()
        },
    ];
    for mut request in requests {
        request.header = of("ann", 9);
        assert_eq!(read(&request).auth_info, auth_info("ann", 9), "{request:?}");
        // An empty user, which is different from no user: a command without a user needs no
        // permissions.
        request.header = None;
        let revision = u64::from(request.lease_revoke.is_some());
        assert_eq!(read(&request).auth_info, auth_info("", revision), "{request:?}");
    }
}

#[test]
fn commands_that_etcd_does_not_check_have_no_user() {
    for mut request in [
        EtcdRequest { compaction: Some(CompactionRequest::default()), ..EtcdRequest::default() },
        EtcdRequest { lease_grant: Some(LeaseGrantRequest::default()), ..EtcdRequest::default() },
        EtcdRequest {
            lease_checkpoint: Some(LeaseCheckpointRequest::default()),
            ..EtcdRequest::default()
        },
        EtcdRequest { alarm: Some(AlarmRequest::default()), ..EtcdRequest::default() },
        EtcdRequest {
            version_set: Some(VersionSet { version: "3.7.0".into() }),
            ..EtcdRequest::default()
        },
        EtcdRequest {
            attributes_set: Some(messages::AttributesSet::default()),
            ..EtcdRequest::default()
        },
    ] {
        request.header = of("ann", 9);
        assert_eq!(read(&request).auth_info, None, "{request:?}");
    }
}

#[test]
fn a_login_has_a_token_unless_it_was_signed() {
    let authenticate = |simple_token: &str| EtcdRequest {
        authenticate: Some(Authenticate { name: "ann".into(), simple_token: simple_token.into() }),
        ..EtcdRequest::default()
    };
    let login = Login { user: "ann".into(), token: "prefix".into() };
    assert_eq!(read(&authenticate("prefix")).op, Some(Op::Login(login)));
    let signed = payload(&mut RequestTranslator::default(), 1, &authenticate(""));
    assert_eq!(signed.expect("it has no effect"), EtcdPayload::Blank);
}

/// Returns the password hash in a command.
fn hash_of(command: &Command) -> Vec<u8> {
    let (password, hashed) = match command.op.as_ref().expect("it has one") {
        Op::UserAdd(add) => (&add.password, &add.hashed_password),
        Op::UserChangePassword(change) => (&change.password, &change.hashed_password),
        other => panic!("no password: {other:?}"),
    };
    assert_eq!(password, "", "no password may get into our log");
    STANDARD.decode(hashed).expect("base64")
}

fn add(name: &str, password: &str, hashed: &str, no_password: bool) -> EtcdRequest {
    let name = name.into();
    let password = password.into();
    let hashed_password = hashed.into();
    let options = Some(UserAddOptions { no_password });
    let add = AuthUserAddRequest { name, password, options, hashed_password };
    EtcdRequest { user_add: Some(add), ..EtcdRequest::default() }
}

#[test]
fn passwords_of_etcd_3_4_get_the_same_hash_on_all_members() {
    let hash = |index, request: &EtcdRequest| {
        let read = payload(&mut RequestTranslator::with_cheap_hashes(), index, request);
        String::from_utf8(hash_of(&command_in(read))).expect("a hash is text")
    };
    let secret = hash(5, &add("ann", "secret", "", false));
    assert!(bcrypt::verify("secret", &secret).expect("a hash"), "{secret}");
    assert!(!bcrypt::verify("secret ", &secret).expect("a hash"), "{secret}");
    assert!(secret.starts_with("$2a$04$"), "{secret}");
    assert_eq!(hash(5, &add("ann", "secret", "", false)), secret, "as another member does it");
    assert_ne!(hash(6, &add("ann", "secret", "", false)), secret);
    assert_ne!(hash(5, &add("bob", "secret", "", false)), secret);
    let name = "ann".to_owned();
    let password = "secret".to_owned();
    let change = AuthUserChangePasswordRequest { name, password, ..Default::default() };
    let change = EtcdRequest { user_change_password: Some(change), ..EtcdRequest::default() };
    assert_eq!(hash(5, &change), secret);
    // An existing hash stays unchanged, and a user without a password gets no hash.
    assert_eq!(hash(5, &add("ann", "", "aGFzaA==", false)), "hash");
    assert_eq!(hash(5, &add("ann", "secret", "aGFzaA==", false)), "hash");
    assert_eq!(hash(5, &add("ann", "secret", "", true)), "");
    assert_eq!(hash(5, &add("ann", "", "", false)), "");
}

#[test]
fn the_number_of_hashed_passwords_is_limited() {
    let mut requests = RequestTranslator::with_cheap_hashes();
    for index in 1..=PASSWORDS_MAX as u64 {
        payload(&mut requests, index, &add("ann", "secret", "", false)).expect("one more");
    }
    payload(&mut requests, 999, &add("ann", "", "aGFzaA==", false)).expect("it is hashed");
    let error = payload(&mut requests, 1000, &add("ann", "secret", "", false));
    let error = error.expect_err("too many").to_string();
    assert!(error.contains("256 passwords") && error.contains("start etcd"), "{error}");
}

#[test]
fn no_text_in_latin_1_is_refused() {
    let text = || "b~ro".to_owned();
    let add = AuthUserAddRequest::default();
    let grant = AuthRoleGrantPermissionRequest::default();
    let request = EtcdRequest {
        header: of(&text(), 1),
        authenticate: Some(Authenticate { name: text(), simple_token: text() }),
        user_add: Some(AuthUserAddRequest {
            name: text(),
            password: text(),
            hashed_password: text(),
            ..add
        }),
        user_delete: Some(AuthUserDeleteRequest { name: text() }),
        user_change_password: Some(AuthUserChangePasswordRequest {
            name: text(),
            password: text(),
            hashed_password: text(),
        }),
        user_grant_role: Some(AuthUserGrantRoleRequest { user: text(), role: text() }),
        user_revoke_role: Some(AuthUserRevokeRoleRequest { name: text(), role: text() }),
        role_add: Some(AuthRoleAddRequest { name: text() }),
        role_delete: Some(AuthRoleDeleteRequest { role: text() }),
        role_grant_permission: Some(AuthRoleGrantPermissionRequest { name: text(), ..grant }),
        role_revoke_permission: Some(AuthRoleRevokePermissionRequest {
            role: text(),
            ..Default::default()
        }),
        put: Some(PutRequest { key: text().into(), ..Default::default() }),
        ..Default::default()
    };
    let data =
        request.encode_to_vec().into_iter().map(|byte| if byte == b'~' { 0xfc } else { byte });
    let entry = RaftEntry { kind: NORMAL, term: 1, index: 1, data: data.collect() };
    let command = command_in(RequestTranslator::default().translate(7, &entry));
    assert_eq!(command.auth_info, auth_info("b\u{10fffc}ro", 1));
    assert!(matches!(command.op, Some(Op::Put(put)) if put.key == b"b\xfcro"[..]));
}
