"""HTTP/2 connections without input and output."""
