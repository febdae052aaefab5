"""Blind deconvolution and demixing: signals and the unknown filters that they went through."""
