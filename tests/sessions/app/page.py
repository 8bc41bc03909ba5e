"""A Streamlit page that counts its clicks in the session, and shows an uploaded file."""

import os

import streamlit as st

st.session_state["clicks"] = st.session_state.get("clicks", 0) + st.button("count")
st.text(f"clicks: {st.session_state['clicks']}.")
st.text(f"server: {os.getpid()}")
if upload := st.file_uploader("file"):
    st.text(f"uploaded: {upload.read().decode()}")
