//! Tests PEM files as editors, Windows and `cat` produce them. Each file must be either read completely or refused.

use super::*;

const BOM: &str = "\u{feff}";

const DESCRIBED_LIST: &str = "Certificate Revocation List (CRL):\n        Version 2 (0x1)\n        Issuer: CN = Büro\n\
    Revoked Certificates:\n    Serial Number: 0A\n    Signature Value:\n        30:45:02:20\n";

fn block(label: &str, byte: u8) -> Block {
    Block {
        label: label.to_owned(),
        der: [&[0x30, 0x81, 200][..], &[byte; 200]].concat(),
    }
}

fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
    format!("{BOM}{text}").encode_utf16().flat_map(unit).collect()
}

fn refusal(file: impl AsRef<[u8]>, content: PemKind) -> String {
    let file = file.as_ref();
    let refused = parse(file, content).err();
    refused.unwrap_or_else(|| panic!("was read: {}", String::from_utf8_lossy(file)))
}

#[test]
fn every_spelling_gives_both_blocks() {
    for (content, label) in [(PemKind::Lists, LIST), (PemKind::Certificates, CERTIFICATE)] {
        let blocks = [block(label, 0xa1), block(label, 0xb2)];
        let [a, b] = blocks.each_ref().map(Block::to_pem);
        let both = format!("{a}{b}");
        let texts = [
            format!("{BOM}{a}{b}"),
            format!("{BOM}{a}{BOM}{b}"),
            format!("{}{BOM}{}", a.trim_end(), b.trim_end()),
            format!("{}{b}", a.trim_end()),
            both.replace('\n', "\r\n"),
            both.replace('\n', "\r"),
            both.replace('\n', " "),
            both.replace('\n', " \n\n\t\u{a0}"),
            format!("  {a}{b}"),
            format!("{a}# {}\n{} # end", a.replace('\n', "\n# "), b.trim_end()),
            format!("# first\n{a}\n# second\n{b}# end"),
            format!("{DESCRIBED_LIST}{a}issuer=CN = b\n{DESCRIBED_LIST}{b}"),
        ];
        let others = [
            utf16(&both.replace('\n', "\r\n"), u16::to_le_bytes),
            [utf16(&a, u16::to_be_bytes), utf16(&b, u16::to_be_bytes)].concat(),
            [b"# B\xfcro\n", both.as_bytes()].concat(),
        ];
        for file in texts.map(String::into_bytes).into_iter().chain(others) {
            let read = parse(&file, content);
            let shown = String::from_utf8_lossy(&file);
            assert!(read.as_deref() == Ok(&blocks), "{:?}: {shown}", read.err());
        }
    }
}

#[test]
fn what_is_not_understood_is_refused() {
    for (content, label) in [(PemKind::Lists, LIST), (PemKind::Certificates, CERTIFICATE)] {
        let [a, b] = [0xa1, 0xb2].map(|byte| block(label, byte).to_pem());
        let lines: Vec<_> = a.split_inclusive('\n').collect();
        for (file, why) in [
            (String::new(), "has no "),
            (format!("{BOM}\n# nothing\n"), "has no "),
            (format!("{}{b}", lines[..3].concat()), "is incomplete"),
            (format!("{}{b}", lines[1..].concat()), "first line is missing"),
            (format!("{}{b}", lines[1..4].concat()), "first line is missing"),
            (format!("{}{b}", a.replacen(lines[2], "", 1)), "is incomplete"),
            (format!("{b}{}", lines[..3].concat()), "at its end"),
            (format!("#{a}{b}"), "first line is missing"),
            (format!("{}{b}", &a[1..]), "first line is missing"),
            (lines[..3].concat(), "is cut off"),
            (format!("{}{b}", a.replace("-----", "—")), "first line is missing"),
            (
                format!("{}{b}", a.replace(label, "PKCS7")),
                "a block \"PKCS7\" is no ",
            ),
            (
                format!("{a}{}", block(KEYS[0], 1).to_pem()),
                "a block \"PRIVATE KEY\"",
            ),
            (format!("{a}{DESCRIBED_LIST}"), "at its end"),
        ] {
            let said = refusal(&file, content);
            assert!(said.contains(why), "{said}: {file}");
        }
        let der = block(label, 1).der;
        let little = utf16(&a, u16::to_le_bytes);
        assert!(refusal(&der, content).contains("from DER"));
        for parts in [
            [a.as_bytes(), &der],
            [a.as_bytes(), &little],
            [&little, b.as_bytes()],
            [&little, format!("{b}\n").as_bytes()],
            [&little, &utf16(&b, u16::to_be_bytes)],
            [&little[2..], &[]],
        ] {
            assert!(refusal(parts.concat(), content).contains("save it as UTF-8"));
        }
        for cut in 1..b.trim_end().len() {
            refusal(format!("{a}{}", &b[..cut]), content);
        }
    }
}

#[test]
fn a_block_may_have_any_text_before_it() {
    let title = format!("Example Root\n{}\nsubject=CN = a\n", "=".repeat(70));
    let file = title + &block(CERTIFICATE, 1).to_pem();
    assert!(parse(file.as_bytes(), PemKind::Certificates) == Ok(vec![block(CERTIFICATE, 1)]));
}

#[test]
fn one_file_may_have_a_key_and_its_certificate() {
    let blocks = [block(PARAMETERS, 1), block(KEYS[1], 2), block(CERTIFICATE, 3)];
    let file = blocks.each_ref().map(Block::to_pem).concat();
    assert!(parse(file.as_bytes(), PemKind::Key).as_deref() == Ok(&blocks[1..2]));
    assert!(parse(file.as_bytes(), PemKind::Chain).as_deref() == Ok(&blocks[2..]));
    assert_eq!(
        refusal(file.repeat(2), PemKind::Key),
        "has more than one private key"
    );
    let encrypted = block("ENCRYPTED PRIVATE KEY", 1).to_pem();
    let traditional = "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n".to_owned();
    for key in [encrypted, traditional] {
        assert!(refusal(key, PemKind::Key).contains("saves it without a password"));
    }
}
