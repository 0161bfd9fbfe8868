//! The standard streams of a container's process: pipes, or a terminal.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::rc::Rc;

use libcontainer::container::builder::ContainerBuilder;
use libcontainer::error::LibcontainerError;

use super::container::libcontainer_error;
use super::io::{Stream, pipe, receive_terminal};
use super::log::Source;
use crate::error::{Error, Result};
use crate::sys::{files, sockets};

/// The shim's ends of a process's pipes or terminal.
pub struct Ends {
    /// The writer for the process's stdin.
    pub stdin: Option<Rc<Stream>>,
    /// The readers for the process's output streams.
    pub outputs: Vec<(Source, Rc<Stream>)>,
}

impl Ends {
    /// Wraps the master side of a terminal.
    pub fn terminal(terminal: OwnedFd) -> Result<Self> {
        let terminal = Rc::new(Stream::new(terminal)?);
        Ok(Self { stdin: Some(terminal.clone()), outputs: vec![(Source::Stdout, terminal)] })
    }
}

/// The standard streams for a process that is about to be created.
pub enum Stdio {
    /// The process uses pipes.
    Pipes {
        /// Standard input, output and error of the process.
        theirs: [OwnedFd; 3],
        /// The shim's ends of the pipes.
        ours: Ends,
    },
    /// The process uses a terminal, whose master is sent to a console socket.
    Terminal {
        /// The path of the console socket.
        path: PathBuf,
        /// The listener on the console socket.
        listener: UnixListener,
    },
}

impl Stdio {
    /// Creates the pipes or the console socket. `socket` must be an unused path.
    pub fn prepare(tty: bool, stdin: bool, socket: PathBuf) -> Result<Self> {
        if tty {
            let listener = sockets::bind(&socket)?;
            return Ok(Self::Terminal { path: socket, listener });
        }
        let (out_read, out_write) = pipe()?;
        let (err_read, err_write) = pipe()?;
        let outputs = vec![
            (Source::Stdout, Rc::new(Stream::new(out_read)?)),
            (Source::Stderr, Rc::new(Stream::new(err_read)?)),
        ];
        let (input, ours) = if stdin {
            let (read, write) = pipe()?;
            (read, Some(Rc::new(Stream::new(write)?)))
        } else {
            let null = File::open("/dev/null").map_err(Error::file("opening", "/dev/null"))?;
            (null.into(), None)
        };
        Ok(Self::Pipes { theirs: [input, out_write, err_write], ours: Ends { stdin: ours, outputs } })
    }

    /// Passes the child's ends to libcontainer, creates the process, and returns the shim's ends.
    pub fn build<T>(
        self,
        builder: ContainerBuilder,
        build: impl FnOnce(ContainerBuilder) -> std::result::Result<T, LibcontainerError>,
    ) -> Result<(T, Ends)> {
        match self {
            Self::Pipes { theirs: [stdin, stdout, stderr], ours } => {
                let created = build(builder.with_stdin(stdin).with_stdout(stdout).with_stderr(stderr));
                Ok((created.map_err(libcontainer_error)?, ours))
            }
            Self::Terminal { path, listener } => {
                let created =
                    build(builder.with_console_socket(Some(path.clone()))).map_err(libcontainer_error);
                let received = created.and_then(|created| Ok((created, receive_terminal(&listener)?)));
                files::remove_all(&path)?;
                let (created, terminal) = received?;
                Ok((created, Ends::terminal(terminal)?))
            }
        }
    }
}
