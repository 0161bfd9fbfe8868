//! What people try who want more than they may have, and how it ends. Every attempt stands beside the same thing done rightly, so that a server
//! that refuses everything does not pass.
//!
//! | module | who tries | to get |
//! |---|---|---|
//! | [`rights`] | somebody who manages roles, or speaks for others | rights that they don't have |
//! | [`selectors`] | somebody who may read one object | its neighbours |
//! | [`messages`] | a client of the gRPC API | around the rules of REST |
//! | [`node`] | who stole the certificate of a node | what belongs to other nodes |
//! | [`tokens`] | who kept the token from a Secret | in after the Secret is gone |
//! | [`forgery`] | an add-on that may write all ConfigMaps and Leases | the cluster's trust, routes and nodes |
//! | [`records`] | anybody | into the audit log, and into the files of a server |
//! | [`addresses`] | somebody who writes Services and endpoints | traffic of others, and the server's own loopback |
//! | [`connections`] | anybody | all places of the server |
//! | [`extremes`] | one object | the memory and the time of servers and nodes |
//! | [`pods`] | a pod | its node |
//! | [`images`] | an image | the disk and the files of a node |

pub mod addresses;
pub mod connections;
pub mod extremes;
mod forgery;
pub mod images;
pub mod messages;
pub mod node;
pub mod pods;
pub mod records;
pub mod rights;
pub mod selectors;
pub mod tokens;

use harness::{Cluster, Shared};

/// What needs no node.
pub const ON_SERVERS: [Shared<'static, Cluster>; 12] = [
    ("nobody grants what they do not have", rights::nobody_grants_what_they_do_not_have),
    ("roles collect only what their writer has", rights::roles_collect_only_what_their_writer_has),
    ("nobody speaks for others without the right", rights::nobody_speaks_for_others_without_the_right),
    ("a selector hides nothing from the rules", selectors::a_selector_hides_nothing_from_the_rules),
    ("messages follow the same rules", messages::messages_follow_the_same_rules),
    ("a node reaches only its own", node::a_node_reaches_only_its_own),
    ("a token ends with its secret or account", tokens::a_token_ends_with_its_secret_or_account),
    ("nobody writes between the records", records::nobody_writes_between_the_records),
    ("files give no secret away", records::files_give_no_secret_away),
    ("the standard of a namespace holds", pods::the_standard_of_a_namespace_holds),
    ("the server asks nothing of itself", addresses::the_server_asks_nothing_of_itself),
    ("silent connections keep nobody out", connections::silent_connections_keep_nobody_out),
];

/// What needs nodes, and containers on them.
pub const ON_NODES: [Shared<'static, Cluster>; 7] = [
    ("commands need the right to create", pods::commands_need_the_right_to_create),
    ("a sub-path stays inside of its volume", pods::a_sub_path_stays_inside_of_its_volume),
    ("a pod cannot loosen its limits", pods::a_pod_cannot_loosen_its_limits),
    ("whoever enters a container leaves no door open", pods::whoever_enters_a_container_leaves_no_door_open),
    ("traffic goes where it belongs", addresses::traffic_goes_where_it_belongs),
    ("an image has no more than it says", images::an_image_has_no_more_than_it_says),
    ("an image removes nothing outside of itself", images::an_image_removes_nothing_outside_of_itself),
];
