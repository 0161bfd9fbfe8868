//! The flags that every command takes, which etcdctl calls global: how to reach the members, and how to print.

use std::io::Write;

use proto::etcd::etcdserverpb::ResponseHeader;

use crate::Error;
use crate::connection::ConnectionFlags;
use crate::output::fields::Fields;
use crate::output::kv_answers::Style;
use crate::output::{Answer, Format};

/// What all commands of a family take.
#[derive(Clone, Debug, clap::Args)]
pub struct GlobalFlags {
    #[command(flatten)]
    pub(super) connection: ConnectionFlags,
    /// Output format: simple, json, fields, protobuf or table.
    #[arg(short = 'w', long, value_enum, default_value_t = Format::Simple, env = "ETCDCTL_WRITE_OUT")]
    pub(super) write_out: Format,
    /// Print keys and values as hexadecimal escapes, and ids as hexadecimal numbers.
    #[arg(long, env = "ETCDCTL_HEX")]
    pub(super) hex: bool,
}

impl GlobalFlags {
    /// Prints an answer in the format of `--write-out`.
    pub(super) fn print(&self, answer: &Answer, out: &mut (dyn Write + Send)) -> Result<(), Error> {
        answer.print(self.write_out, out)
    }

    /// Prints the answer to a call that returns nothing but a header; `simple` is what people see.
    pub(super) fn print_done(
        &self,
        simple: impl Into<Vec<u8>>,
        header: Option<&ResponseHeader>,
        out: &mut (dyn Write + Send),
    ) -> Result<(), Error> {
        self.print(&Answer::done(simple, header, self.hex), out)
    }

    /// Fields for `-w fields` that begin with those of the header.
    pub(super) fn fields(&self, header: Option<&ResponseHeader>) -> Fields {
        Fields::of(header, self.hex)
    }

    /// How keys and values are printed by default.
    pub(super) fn style(&self) -> Style {
        Style { hex: self.hex, ..Style::default() }
    }
}
