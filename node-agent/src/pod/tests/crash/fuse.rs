//! Counts the agent's side effects, and simulates its death at a chosen one.
//!
//! The compiler requires every method of the wrapped traits to be listed here, so a new kind of side effect
//! cannot be missed.

use std::{
    io,
    os::fd::BorrowedFd,
    path::{Path, PathBuf},
    sync::Arc,
};

use api::{
    Status,
    discovery::Discovery,
    log_search::{Search, SearchResponse},
    objects::{
        List, ListOptions, Objects, PatchType, Scope, Target, WatchOptions, WatchStream, Write, WriteOptions,
    },
};
use async_trait::async_trait;
use bytes::Bytes;
use client::Client;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Container, LifecycleHandler, Pod, Probe, Volume};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::{
    LogArchive, Options,
    cri::v1,
    gc::log_links::Link,
    host::{Claims, Host, LogDirs},
    manifest::ManifestDirectory,
    pod::{ConfigError, allocation::Record, hook, observed, start::Start, tests::Node},
    probe::{
        ProbeKind,
        check::{ProbeResult, Subject},
    },
    shared::Shared,
    sys::{Facts, Kernel, cgroup, kernel::Tmpfs},
    volume::{self, Failure, Work, mounts::Images},
};

/// Lets the agent perform a limited number of side effects.
#[derive(Default)]
pub struct Fuse {
    /// The number of side effects before the crash. `None` means no limit.
    pub steps_left: Mutex<Option<usize>>,
    /// The files that the agent has passed to the log archive.
    pub archived: Mutex<Vec<PathBuf>>,
    shutdown: Mutex<CancellationToken>,
}

impl Fuse {
    /// Routes the side effects of a new agent through the fuse.
    pub(in crate::pod::tests) fn install(
        self: &Arc<Self>,
        node: &Node,
        shared: &mut Shared,
        shutdown: &CancellationToken,
    ) {
        *self.shutdown.lock() = shutdown.clone();
        shared.host = Arc::new(Fused(shared.host.clone(), self.clone()));
        shared.kernel = Arc::new(Fused(shared.kernel.clone(), self.clone()));
        let objects: Arc<dyn Objects> = Arc::new(node.objects.clone());
        shared.client = Client::new(Arc::new(Fused(objects, self.clone())));
        shared.log_archive = Some(self.clone());
        let fuse = self.clone();
        node.runtime.before_each_change(move |call| fuse.write(call));
    }

    pub fn has_blown(&self) -> bool {
        self.shutdown.lock().is_cancelled()
    }

    /// Precedes a side effect. From the crash on, it unwinds instead of returning, so that no error handling
    /// runs.
    fn write(&self, call: &str) {
        match &mut *self.steps_left.lock() {
            None => {}
            Some(left @ 1..) => *left -= 1,
            Some(_) => {
                println!("crashed before {call}");
                self.shutdown.lock().cancel();
                std::panic::resume_unwind(Box::new(()));
            }
        }
    }

    fn read(&self, _call: &str) {}
}

impl LogArchive for Fuse {
    fn describe(&self, _: &Path, _: &Pod) {}

    fn keep(&self, dir: &Path) {
        self.write("keep");
        self.archived.lock().extend(super::below(dir));
    }

    fn shrink(&self, _: u64) -> bool {
        false
    }

    fn search(&self, _: Search) -> BoxFuture<'static, io::Result<SearchResponse>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }
}

struct Fused<T: ?Sized>(Arc<T>, Arc<Fuse>);

/// Implements a trait for [`Fused`]. Each method is marked as a `read` or a `write`.
macro_rules! fused {
    ($trait:ident
        sync { $($kind:ident $call:ident($($name:ident: $type:ty),*) $(-> $output:ty)?;)* }
        async { $($a_kind:ident $a_call:ident($($a_name:ident: $a_type:ty),*) $(-> $a_output:ty)?;)* }
        $($custom:tt)*
    ) => {
        #[async_trait]
        impl $trait for Fused<dyn $trait> {
            $(fn $call(&self, $($name: $type),*) $(-> $output)? {
                self.1.$kind(stringify!($call));
                self.0.$call($($name),*)
            })*
            $(async fn $a_call(&self, $($a_name: $a_type),*) $(-> $a_output)? {
                self.1.$a_kind(stringify!($a_call));
                self.0.$a_call($($a_name),*).await
            })*
            $($custom)*
        }
    };
}

fused! { Host
    sync {
        read manifests(options: &Options) -> Option<ManifestDirectory>;
        read load_record(options: &Options, uid: &str) -> Option<Record>;
        read local_volumes(options: &Options) -> Option<volume::local::Directory>;
        read termination_message(container: &observed::Container, file: &Path, log: &Path) -> String;
        read volume_groups(options: &Options, pod: &Pod) -> io::Result<Vec<i64>>;
        write save_record(options: &Options, uid: &str, record: &Record) -> io::Result<()>;
        write user_namespace(options: &Options, pod: &Pod) -> io::Result<Option<v1::UserNamespace>>;
        write prepare_container(start: &Start, of: &Container, env: &[(String, String)], images: &Images)
            -> Result<(Vec<v1::Mount>, Vec<v1::Device>), ConfigError>;
        write link_log(options: &Options, link: &Link);
    }
    async {
        read facts(options: &Options) -> Facts;
        read pods_with_files(options: &Options) -> LogDirs;
        read volumes_over_limit(shared: &Shared, uid: &str) -> Vec<String>;
        read volumes_in_use(shared: &Shared) -> Option<Vec<String>>;
        read probe(subject: &Subject, kind: ProbeKind, probe: &Probe) -> ProbeResult;
        write claims(shared: &Shared, pod: &Arc<Pod>, is_refresh: bool, cancel: &CancellationToken) -> Claims;
        write set_up_volumes(shared: &Shared, pod: &Arc<Pod>, works: Vec<(Volume, Work)>)
            -> Result<(), Failure>;
        write tear_down_volumes(shared: &Arc<Shared>, uid: &str) -> Result<(), volume::Error>;
        write prepare_sandbox(options: &Options, pod: &Pod) -> io::Result<String>;
        write remove_container_files(file: PathBuf, log: PathBuf);
        write hook(target: &hook::Target<'_>, handler: &LifecycleHandler) -> Result<(), hook::Error>;
    }
    async fn remove_dirs(&self, dirs: Vec<PathBuf>) {
        for dir in dirs {
            self.1.write("remove_dirs");
            self.0.remove_dirs(vec![dir]).await;
        }
    }
}

fused! { Kernel
    sync {
        read is_mount_point(path: &Path) -> io::Result<bool>;
        read mounts_below(path: &Path) -> io::Result<Vec<PathBuf>>;
        write mount_tmpfs(path: &Path, tmpfs: Tmpfs) -> io::Result<()>;
        write mount_hugetlbfs(path: &Path, page_bytes: u64) -> io::Result<()>;
        write mount_nfs(share: &str, options: &[String], path: &Path) -> io::Result<()>;
        write mount_disk(device: &Path, fs: Option<&str>, options: &[String], format: bool, path: &Path)
            -> io::Result<()>;
        write bind(open: BorrowedFd<'_>, path: &Path) -> io::Result<()>;
        write unmount(path: &Path) -> io::Result<()>;
        write own_by_group(path: &Path, group: u32, read_only: bool) -> io::Result<()>;
        write limit(directory: &Path, bytes: u64) -> io::Result<bool>;
        write limit_cgroup(group: &str, limits: cgroup::Limits) -> io::Result<()>;
        write remove_cgroup(group: &str) -> bool;
    }
    async {}
}

fused! { Objects
    sync {}
    async {
        read discover() -> Result<Arc<Discovery>, Status>;
        read get(target: &Target) -> Result<Bytes, Status>;
        read read(path: &str) -> Result<Bytes, Status>;
        read list(scope: &Scope, options: &ListOptions) -> Result<List, Status>;
        read watch(scope: &Scope, options: &WatchOptions) -> Result<WatchStream, Status>;
        write create(target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status>;
        write update(target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status>;
        write patch(target: &Target, kind: PatchType, body: Bytes, options: &WriteOptions)
            -> Result<Bytes, Status>;
        write delete(target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status>;
        write delete_collection(scope: &Scope, selectors: &ListOptions, body: Bytes, options: &WriteOptions)
            -> Result<(), Status>;
        write batch(writes: Vec<Write>, options: &WriteOptions) -> Result<Vec<Result<Bytes, Status>>, Status>;
    }
}
