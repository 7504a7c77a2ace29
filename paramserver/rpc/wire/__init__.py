"""The wire protocol: conversion between bytes and messages, without I/O.

frames       frame layout (header, metadata, body) and size limits
receiver     splits a byte stream into frames
codec        msgpack encoding of metadata
registry     message classes by kind, validated on decoding
messages/    message definitions, one module per service
handshake    mutual authentication with the cluster secret
"""
