# The backend "tersum". Skips where PyTorch 2.11 or newer is not installed; the variable TERSUM_TORCH_PYTHON names a Python that has it.
if(TERSUM_SANITIZE)
  return()
endif()

# torch_test(NAME [ARGUMENTS...]): the program NAME.py. The first one compiles the module for all.
function(torch_test name)
  add_test(NAME torch.${name} COMMAND ${TERSUM_TORCH_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/${name}.py
    ${PROJECT_SOURCE_DIR} $<TARGET_FILE_DIR:tersum> ${PROJECT_BINARY_DIR}/tests/torch ${ARGN})
  set_tests_properties(torch.${name} PROPERTIES LABELS "cpu;multiprocess" TIMEOUT 900 PROCESSORS 2 SKIP_RETURN_CODE 77
    FIXTURES_REQUIRED torch_module COST 60 ENVIRONMENT PYTHONPATH=${python_startup})
endfunction()

torch_test(support)
set_tests_properties(torch.support PROPERTIES FIXTURES_REQUIRED "" FIXTURES_SETUP torch_module)
torch_test(like_gloo)
torch_test(train)
torch_test(users)
torch_test(leaving)
torch_test(compare)
torch_test(torch_suite --ranks 2)
tersum_long(torch.train torch.users torch.leaving torch.compare torch.torch_suite)
