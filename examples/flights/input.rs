//! Opens the input: the embedded sample, a CSV file, or a zip archive with one CSV file.

use std::fs::File;
use std::io::{BufRead, BufReader, Cursor, Read, Seek};
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use zip::ZipArchive;

const SAMPLE: &[u8] = include_bytes!("../data/flights-2013-01.csv.zip");

/// An open input file.
#[derive(Debug)]
pub enum Input {
    /// The embedded sample.
    Sample(ZipArchive<Cursor<&'static [u8]>>),
    /// A zip archive on disk.
    Zip(ZipArchive<BufReader<File>>),
    /// A CSV file or a pipe.
    Csv(BufReader<File>),
}

/// Returns the name of the input for use in messages.
pub fn name(path: Option<&Path>) -> String {
    path.map_or_else(
        || "the embedded sample".to_owned(),
        |path| path.display().to_string(),
    )
}

/// Opens `path`, or the embedded sample if it is `None`. The content determines the format.
pub fn open(path: Option<&Path>) -> Result<Input> {
    let Some(path) = path else {
        return Ok(Input::Sample(ZipArchive::new(Cursor::new(SAMPLE))?));
    };
    let mut file = BufReader::new(File::open(path)?);
    match file.fill_buf()? {
        [b'P', b'K', 3, 4, ..] | [b'P', b'K', 5, 6, ..] => Ok(Input::Zip(ZipArchive::new(file)?)),
        [0x1f, 0x8b, ..] => bail!("gzip is not supported; decompress the file first"),
        _ => Ok(Input::Csv(file)),
    }
}

impl Input {
    /// Returns a reader of the CSV text and its size in bytes, which is unknown for a pipe.
    pub fn reader(&mut self) -> Result<(Box<dyn Read + '_>, Option<u64>)> {
        match self {
            Self::Sample(archive) => csv_entry(archive),
            Self::Zip(archive) => csv_entry(archive),
            Self::Csv(file) => {
                let metadata = file.get_ref().metadata()?;
                Ok((Box::new(file), metadata.is_file().then_some(metadata.len())))
            }
        }
    }
}

fn csv_entry<R: Read + Seek>(
    archive: &mut ZipArchive<R>,
) -> Result<(Box<dyn Read + '_>, Option<u64>)> {
    let mut found = None;
    for index in 0..archive.len() {
        let name = archive.by_index_raw(index)?.name_raw().to_ascii_lowercase();
        // macOS stores the metadata of each file under the same name in `__MACOSX`.
        if name.ends_with(b".csv") && !name.starts_with(b"__macosx/") {
            ensure!(
                found.is_none(),
                "the archive contains more than one CSV file"
            );
            found = Some(index);
        }
    }
    let entry = archive.by_index(found.context("the archive contains no CSV file")?)?;
    let size = entry.size();
    Ok((Box::new(entry), Some(size)))
}
