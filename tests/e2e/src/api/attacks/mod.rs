//! Privilege escalation and denial-of-service tests. Each attack is paired with a legitimate request, so a
//! server that rejects everything does not pass.
//!
//! | module | attacker | goal |
//! |---|---|---|
//! | [`permissions`] | a user who manages roles or impersonates | escalate privileges |
//! | [`selectors`] | a user who may read one object | read other objects |
//! | [`messages`] | a client of the gRPC API | bypass REST authorization |
//! | [`node`] | a stolen node certificate | access other nodes' objects |
//! | [`tokens`] | the holder of a token from a Secret | authenticate after the Secret is deleted |
//! | [`forgery`] | an add-on that may write all ConfigMaps and Leases | alter the cluster's trust, routes and nodes |
//! | [`records`] | any client | forge audit records, or read Secrets from disk |
//! | [`addresses`] | a user who writes Services and endpoints | hijack traffic, or reach the server's loopback |
//! | [`connections`] | any client | exhaust the server's connections |
//! | [`extremes`] | one object | exhaust the memory and CPU of servers and nodes |
//! | [`pods`] | a pod | escape to its node |
//! | [`images`] | an image | fill a node's disk, or delete its files |

pub mod addresses;
pub mod connections;
pub mod extremes;
mod forgery;
pub mod images;
pub mod messages;
pub mod node;
pub mod permissions;
pub mod pods;
pub mod records;
pub mod selectors;
pub mod tokens;

use harness::{Cluster, Shared};

/// Tests that need only a control plane.
pub const ON_SERVERS: [Shared<'static, Cluster>; 12] = [
    (
        "users cannot grant permissions that they lack",
        permissions::users_cannot_grant_permissions_that_they_lack,
    ),
    ("role aggregation cannot escalate privileges", permissions::role_aggregation_cannot_escalate_privileges),
    ("impersonation requires permission", permissions::impersonation_requires_permission),
    ("a field selector cannot bypass authorization", selectors::a_field_selector_cannot_bypass_authorization),
    ("grpc is authorized like rest", messages::grpc_is_authorized_like_rest),
    ("a node can access only its own objects", node::a_node_can_access_only_its_own_objects),
    ("a token is revoked with its secret or account", tokens::a_token_is_revoked_with_its_secret_or_account),
    ("audit records cannot be forged", records::audit_records_cannot_be_forged),
    ("files do not leak secrets", records::files_do_not_leak_secrets),
    ("pod security standards are enforced", pods::pod_security_standards_are_enforced),
    ("the server never proxies to itself", addresses::the_server_never_proxies_to_itself),
    ("idle connections do not block users", connections::idle_connections_do_not_block_users),
];

/// Tests that need nodes with real containers.
pub const ON_NODES: [Shared<'static, Cluster>; 7] = [
    ("exec requires the create verb", pods::exec_requires_the_create_verb),
    ("a subPath cannot escape its volume", pods::a_sub_path_stays_inside_of_its_volume),
    ("a pod cannot loosen its limits", pods::a_pod_cannot_loosen_its_limits),
    ("exec probes do not expose the host", pods::exec_probes_do_not_expose_the_host),
    ("traffic cannot be hijacked", addresses::traffic_cannot_be_hijacked),
    ("a decompression bomb is rejected", images::a_decompression_bomb_is_rejected),
    ("whiteouts cannot escape their image", images::whiteouts_cannot_escape_their_image),
];
