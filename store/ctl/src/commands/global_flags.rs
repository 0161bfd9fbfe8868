//! The connection and output flags that all commands accept (etcdctl's global flags).

use std::io::Write;

use proto::etcd::etcdserverpb::ResponseHeader;

use crate::Error;
use crate::connection::ConnectionFlags;
use crate::output::fields::Fields;
use crate::output::kv_responses::Style;
use crate::output::{Format, Output};

/// Flags shared by all commands.
#[derive(Clone, Debug, clap::Args)]
pub struct GlobalFlags {
    #[command(flatten)]
    pub(super) connection: ConnectionFlags,
    #[command(flatten)]
    pub(super) format: FormatFlag,
    /// Print keys and values as hexadecimal escapes, and ids as hexadecimal numbers.
    #[arg(long, env = "ETCDCTL_HEX")]
    pub(super) hex: bool,
}

/// The output format flag, which also has etcdctl's names.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct FormatFlag {
    /// Output format.
    #[arg(short, long, visible_short_alias = 'w', visible_alias = "write-out", value_name = "FORMAT")]
    #[arg(value_enum, default_value_t = Format::Simple, env = "ETCDCTL_WRITE_OUT")]
    pub(super) output: Format,
}

impl GlobalFlags {
    /// Prints a result in the `--output` format.
    pub(super) fn print(&self, rendered: &Output, out: &mut (dyn Write + Send)) -> Result<(), Error> {
        rendered.print(self.format.output, out)
    }

    /// Prints a response that contains only etcd's `ResponseHeader`. `simple` is the text for the default
    /// output format.
    pub(super) fn print_done(
        &self,
        simple: impl Into<Vec<u8>>,
        header: Option<&ResponseHeader>,
        out: &mut (dyn Write + Send),
    ) -> Result<(), Error> {
        self.print(&Output::done(simple, header, self.hex), out)
    }

    /// Starts the `-o fields` output with the header's fields.
    pub(super) fn fields(&self, header: Option<&ResponseHeader>) -> Fields {
        Fields::of(header, self.hex)
    }

    /// How keys and values are printed by default.
    pub(super) fn style(&self) -> Style {
        Style { hex: self.hex, ..Style::default() }
    }
}
