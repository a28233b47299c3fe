//! The permissions of locks follow their keys.

use serde_json::json;

use super::Guarded;

#[test]
fn a_role_for_a_prefix_uses_exactly_the_locks_below_it() {
    let guarded = Guarded::start();
    let [app, other] = ["app", "other"].map(|name| guarded.user(name, &json!([{"access": "readwrite", "prefix": "app/"}])));
    let reader = guarded.user("reader", &json!([{"access": "read", "prefix": "app/"}]));
    let writer = guarded.user("writer", &json!([{"access": "write", "prefix": "app/"}]));
    let retry = [("Idempotency-Key", "same")];
    let token = guarded.send_with(&app, "POST /v1/locks/app/nightly", &retry, "").json()["fencing_token"].clone();
    guarded
        .send_with(&other, "POST /v1/locks/app/nightly", &retry, "")
        .refused(409, "lock_held");
    let held = format!("/v1/locks/app/nightly?fencing_token={token}");
    let fenced = format!("/app/state?lock=app/nightly&fencing_token={token}");
    for (user, request) in [
        (&app, "POST /v1/locks/db".to_owned()),
        (&app, "GET /v1/locks".to_owned()),
        (&app, "GET /v1/elections/db?observe=true".to_owned()),
        (&app, format!("PUT /db?lock=app/nightly&fencing_token={token}")),
        (&reader, "POST /v1/locks/app/nightly".to_owned()),
        (&reader, format!("DELETE {held}")),
        (&writer, "POST /v1/locks/app/free".to_owned()),
        (&writer, format!("PUT {fenced}")),
    ] {
        guarded.send(user, &request, "").refused(403, "permission_denied");
    }
    guarded.send(&reader, &format!("PUT {held}"), "").refused(403, "permission_denied");
    let listed = guarded.send(&reader, "GET /v1/locks?prefix=app/", "").json();
    assert_eq!(
        (listed["locks"].as_array().unwrap().len(), &listed["locks"][0]["waiting"]),
        (1, &json!(0))
    );
    for (request, status) in [
        (format!("PUT {held}"), 200),
        (format!("PUT {fenced}"), 201),
        (format!("DELETE {held}"), 204),
    ] {
        assert_eq!(guarded.send(&app, &request, "").status, status, "{request}");
    }
}
