"""Small files of the kinds that the console shows."""

import io
import struct
import wave
import zlib

PDF = b"""%PDF-1.4
1 0 obj <</Type /Catalog /Pages 2 0 R>> endobj
2 0 obj <</Type /Pages /Kids [3 0 R] /Count 1>> endobj
3 0 obj <</Type /Page /Parent 2 0 R /MediaBox [0 0 420 297] /Contents 4 0 R
/Resources <</Font <</F <</Type /Font /Subtype /Type1 /BaseFont /Helvetica>>>>>>>> endobj
4 0 obj <</Length 44>> stream
BT /F 24 Tf 40 230 Td (Field report) Tj ET
endstream endobj
trailer <</Root 1 0 R>>
%%EOF
"""


def png(width, height):
    def chunk(kind, data):
        return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))

    rows = b"".join(b"\0" + bytes([60 + 150 * y // height, 120, 220 - 90 * y // height]) * width for y in range(height))
    header = struct.pack(">IIBBBBB", width, height, 8, 2, 0, 0, 0)
    return b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", header) + chunk(b"IDAT", zlib.compress(rows)) + chunk(b"IEND", b"")


def wav():
    """One second."""
    content = io.BytesIO()
    with wave.open(content, "wb") as sound:
        sound.setparams((1, 2, 8000, 0, "NONE", ""))
        sound.writeframes(bytes(16000))
    return content.getvalue()


def webm(page):
    """The browser records a canvas that is 64 pixels wide."""
    record = """async () => {
        const canvas = Object.assign(document.createElement("canvas"), { width: 64, height: 48 });
        const recorder = new MediaRecorder(canvas.captureStream(), { mimeType: "video/webm" });
        const painting = setInterval(() => canvas.getContext("2d").fillRect(0, 0, Math.random() * 64, 48), 20);
        const parts = [];
        recorder.ondataavailable = ({ data }) => parts.push(data) && new Blob(parts).size > 400 && recorder.stop();
        await new Promise((end) => { recorder.onstop = end; recorder.start(100); });
        clearInterval(painting);
        return [...new Uint8Array(await new Blob(parts).arrayBuffer())];
    }"""
    return bytes(page.evaluate(record))
