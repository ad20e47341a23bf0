"""The envelope as docs/how-to/encryption.md describes it, without any code of Tidelog."""

import base64
import json
import struct

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.hmac import HMAC


def mac(key, message):
    state = HMAC(key, hashes.SHA256())
    state.update(message)
    return state.finalize()


def associated_data(*texts):
    return b"".join(struct.pack(">I", len(text.encode())) + text.encode() for text in texts)


def decrypt(key, text, field, queue="", wire_name=""):
    envelope = json.loads(text)
    assert envelope["$encrypted"] == 1
    data = base64.b64decode(envelope["data"], validate=True)
    salt, ciphertext, tag = data[:24], data[24:-16], data[-16:]
    aes = Cipher(algorithms.AES256(mac(key, b"\x01" + salt)), modes.GCM(bytes(12), tag)).decryptor()
    bound = associated_data(field, queue, wire_name, envelope["key"], envelope.get("data_key", ""))
    aes.authenticate_additional_data(bound)
    return aes.update(ciphertext) + aes.finalize()


def encrypt(key, key_id, plain, field, queue, wire_name, salt=None):
    """Without a salt, as for a schedule."""
    bound = associated_data(field, queue, wire_name, key_id, "")
    salt = salt or mac(key, b"\x02" + bound + plain)[:24]
    aes = Cipher(algorithms.AES256(mac(key, b"\x01" + salt)), modes.GCM(bytes(12))).encryptor()
    aes.authenticate_additional_data(bound)
    data = salt + aes.update(plain) + aes.finalize() + aes.tag
    return {"$encrypted": 1, "key": key_id, "data": base64.b64encode(data).decode()}
