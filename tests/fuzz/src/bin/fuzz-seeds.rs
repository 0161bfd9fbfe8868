//! Writes the seeds of every target into `DIR/TARGET/` and prints the names of the targets. For
//! `cargo xtask fuzz`.

use std::path::PathBuf;

fn main() -> std::io::Result<()> {
    let Some(directory) = std::env::args_os().nth(1).map(PathBuf::from) else {
        eprintln!("usage: fuzz-seeds DIR");
        std::process::exit(2);
    };
    for target in fuzz_tests::TARGETS {
        let target_dir = directory.join(target.name);
        std::fs::create_dir_all(&target_dir)?;
        for (number, seed) in (target.seeds)().iter().enumerate() {
            std::fs::write(target_dir.join(format!("seed-{number}")), seed)?;
        }
        println!("{}", target.name);
    }
    Ok(())
}
